//! Changes of the cluster. Each has a page with its own address, which says what will happen.
//!
//! Invariants:
//! - a page changes nothing: only a form that is sent to the same address does;
//! - the button names the effect;
//! - the visitor's own client makes the change, so the brokers decide whether the visitor may.

mod brokers;
mod groups;
mod letters;
mod messages;
mod reset;
mod topics;
mod undo;
mod users;
mod waiting;

use crate::form::Form;
use crate::pages::{Context, Frame, Result, Shown, Trouble, no_page, render, shown};
use crate::prose::Prose;
use askama::Template;
use axum::http::StatusCode;

pub(crate) use undo::Undos;

/// Returns the page of a change.
pub(crate) async fn show(context: &Context<'_>) -> Result<Shown> {
    change(context, None).await
}

/// Makes a change.
pub(crate) async fn take(context: &Context<'_>, form: &Form) -> Result<Shown> {
    change(context, Some(form)).await
}

async fn change(context: &Context<'_>, form: Option<&Form>) -> Result<Shown> {
    let path: Vec<&str> = context.ask.path.iter().map(String::as_str).collect();
    let is_change = matches!(
        path.as_slice(),
        ["new-topic" | "new-user"]
            | ["message" | "dead-letters", "resend"]
            | ["dead-letters", "retry" | "discard"]
            | ["delayed", "recall"]
            | ["transactions", "open"]
            | ["groups", _, "reset" | "undo" | "consuming" | "delete"]
            | ["topics", _, "send" | "settings" | "delete"]
            | ["brokers", _, "drain" | "undrain"]
            | ["access", _]
            | ["access", _, "password" | "delete"]
    );
    if !is_change {
        return Err(no_page());
    }
    if !context.visitor.may_change {
        return Err(match context.app.config.writable && context.visitor.can_sign_in {
            true => Trouble::denied(
                "Sign in to make changes",
                "The link is at the bottom of the sidebar.",
            ),
            false => Trouble::denied(
                "This dashboard is read-only",
                "Start it with --writable to make changes, and open it at localhost or at a name given with --host.",
            ),
        });
    }
    match path.as_slice() {
        ["new-topic"] => topics::create(context, form).await,
        ["topics", name, "settings"] => topics::alter(context, name, form).await,
        ["topics", name, "delete"] => topics::delete(context, name, form).await,
        ["topics", name, "send"] => messages::send(context, name, form).await,
        ["message", "resend"] => messages::resend(context, form).await,
        ["dead-letters", "resend"] => letters::resend(context, form).await,
        ["dead-letters", "retry"] => letters::retry(context, form).await,
        ["dead-letters", "discard"] => letters::discard(context, form).await,
        ["delayed", "recall"] => waiting::recall(context, form).await,
        ["transactions", "open"] => match form {
            Some(form) => waiting::end(context, form).await,
            None => Err(no_page()),
        },
        ["groups", name, "reset"] => reset::reset(context, name, form).await,
        ["groups", name, "undo"] => undo::undo(context, name, form).await,
        ["groups", name, "consuming"] => groups::consuming(context, name, form).await,
        ["groups", name, "delete"] => groups::delete(context, name, form).await,
        ["brokers", name, "drain"] => brokers::drain(context, name, true, form).await,
        ["brokers", name, "undrain"] => brokers::drain(context, name, false, form).await,
        ["new-user"] => users::create(context, form).await,
        ["access", name] => users::rules(context, name, form).await,
        ["access", name, "password"] => users::password(context, name, form).await,
        ["access", name, "delete"] => users::delete(context, name, form).await,
        _ => Err(no_page()),
    }
}

/// A form with its effect and its button.
#[derive(Template)]
#[template(path = "change.html")]
pub(super) struct Change {
    f: Frame,
    /// Where the page belongs. Cancel leads there, too.
    crumb: (String, String),
    title: String,
    lead: &'static str,
    fields: Vec<Field>,
    /// What the page says and a form repeats.
    hidden: Vec<(&'static str, String)>,
    /// What will happen, and what follows from it.
    effect: String,
    detail: String,
    button: String,
    is_danger: bool,
    /// Why nothing was changed.
    trouble: Prose,
}

/// Something to fill in or to choose.
pub(super) struct Field {
    name: &'static str,
    label: String,
    value: String,
    hint: &'static str,
    input: Input,
}

pub(super) enum Input {
    Text,
    Password,
    Area,
    /// Values and what people read.
    Choice(Vec<(String, String)>),
}

impl Field {
    pub(super) fn text(
        name: &'static str,
        label: impl Into<String>,
        value: impl Into<String>,
    ) -> Field {
        let (label, value) = (label.into(), value.into());
        Field { name, label, value, hint: "", input: Input::Text }
    }

    pub(super) fn password(name: &'static str, label: impl Into<String>) -> Field {
        Field { input: Input::Password, ..Field::text(name, label, "") }
    }

    pub(super) fn area(name: &'static str, label: &str) -> Field {
        Field { input: Input::Area, ..Field::text(name, label, "") }
    }

    pub(super) fn choice(
        name: &'static str,
        label: &str,
        value: impl Into<String>,
        choices: &[(&str, &str)],
    ) -> Field {
        let own = |(value, text): &(&str, &str)| ((*value).to_owned(), (*text).to_owned());
        let input = Input::Choice(choices.iter().map(own).collect());
        Field { input, ..Field::text(name, label, value) }
    }

    pub(super) fn hint(mut self, hint: &'static str) -> Field {
        self.hint = hint;
        self
    }
}

impl Change {
    /// `command` does the same in a terminal. `crumb` is a path from the first page, and its name.
    pub(super) fn new(
        context: &Context<'_>,
        title: impl Into<String>,
        crumb: (&str, impl Into<String>),
        command: &str,
        button: impl Into<String>,
    ) -> Change {
        let title = title.into();
        Change {
            f: context.frame(&title, command).still(),
            crumb: (format!("{}{}", context.ask.root, crumb.0), crumb.1.into()),
            title,
            lead: "",
            fields: Vec::new(),
            hidden: Vec::new(),
            effect: String::new(),
            detail: String::new(),
            button: button.into(),
            is_danger: false,
            trouble: Prose::default(),
        }
    }

    pub(super) fn field(mut self, field: Field) -> Change {
        self.fields.push(field);
        self
    }

    pub(super) fn hidden(mut self, name: &'static str, value: impl Into<String>) -> Change {
        self.hidden.push((name, value.into()));
        self
    }

    pub(super) fn effect(mut self, effect: impl Into<String>, detail: impl Into<String>) -> Change {
        (self.effect, self.detail) = (effect.into(), detail.into());
        self
    }

    /// The button is red, because messages or settings are lost, or processed twice.
    pub(super) fn danger(mut self) -> Change {
        self.lead = "Nothing changes until you press the red button.";
        self.is_danger = true;
        self
    }

    /// The name of what is deleted has to be typed.
    pub(super) fn typed(self, name: &str) -> Change {
        self.field(Field::text("name", format!("Type {name} to confirm"), "")).danger()
    }

    /// Shows the page, or where the change leads if it was made. What was typed wrongly can be
    /// corrected.
    pub(super) fn end(
        mut self,
        form: Option<&Form>,
        made: Option<Result<String>>,
    ) -> Result<Shown> {
        match (made, form) {
            (Some(Ok(to)), _) => Ok(Shown::Redirect(to)),
            (Some(Err(trouble)), Some(form)) if trouble.status == StatusCode::BAD_REQUEST => {
                for field in &mut self.fields {
                    // A password is never sent back.
                    if !matches!(field.input, Input::Password) {
                        field.value = form.exact(field.name).to_owned();
                    }
                }
                let input: String = self.fields.iter().map(|field| field.value.as_str()).collect();
                self.trouble = Prose::error(&trouble.title, &input);
                Ok(Shown::Refused(StatusCode::BAD_REQUEST, render(&self)))
            }
            (Some(Err(trouble)), _) => Err(trouble),
            (None, _) => shown(&self),
        }
    }
}

/// Something that was typed wrongly.
pub(super) fn wrong(text: impl Into<String>) -> Trouble {
    Trouble::new(StatusCode::BAD_REQUEST, text, "Check what you typed.")
}

/// Checks the name that a deletion asks for.
pub(super) fn check_name(form: &Form, name: &str) -> Result<()> {
    match form.get("name") == name {
        true => Ok(()),
        false => Err(wrong(format!("Nothing was deleted: type {name}"))),
    }
}

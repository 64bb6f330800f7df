//! Pages that change the cluster. Each change has its own URL, whose page describes what will
//! happen.
//!
//! Invariants:
//! - viewing a page changes nothing: only submitting its form to the same URL does;
//! - the button names the effect;
//! - the dashboard user's own client makes the change, so the brokers authorize it.

mod brokers;
mod dead_letters;
mod groups;
mod messages;
mod pending;
mod reset;
mod topics;
mod undo;
mod users;

use crate::form::SubmittedForm;
use crate::pages::{
    PageContext, PageError, PageLayout, PageResponse, Result, page_not_found, page_response, render,
};
use crate::rich_text::RichText;
use askama::Template;
use axum::http::StatusCode;

pub(crate) use undo::ResetUndoStore;

/// Returns the confirmation page of a change, or applies the change if its form was submitted.
pub(crate) async fn route_change(context: &PageContext<'_>) -> Result<PageResponse> {
    let path: Vec<&str> = context.request.path.iter().map(String::as_str).collect();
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
        return Err(page_not_found());
    }
    if !context.viewer.may_change {
        return Err(match context.app.config.writable && context.viewer.can_sign_in {
            true => PageError::forbidden(
                "Sign in to make changes",
                "The link is at the bottom of the sidebar.",
            ),
            false => PageError::forbidden(
                "This dashboard is read-only",
                "Start it with --writable to make changes, and open it at localhost or at a name given with --host.",
            ),
        });
    }
    match path.as_slice() {
        ["new-topic"] => topics::create(context).await,
        ["topics", name, "settings"] => topics::alter(context, name).await,
        ["topics", name, "delete"] => topics::delete(context, name).await,
        ["topics", name, "send"] => messages::send_test_message(context, name).await,
        ["message", "resend"] => messages::resend(context).await,
        ["dead-letters", "resend"] => dead_letters::resend(context).await,
        ["dead-letters", "retry"] => dead_letters::retry(context).await,
        ["dead-letters", "discard"] => dead_letters::discard(context).await,
        ["delayed", "recall"] => pending::recall_delayed_message(context).await,
        ["transactions", "open"] => match context.form {
            Some(form) => pending::resolve_transaction(context, form).await,
            None => Err(page_not_found()),
        },
        ["groups", name, "reset"] => reset::reset(context, name).await,
        ["groups", name, "undo"] => undo::undo_reset(context, name).await,
        ["groups", name, "consuming"] => groups::toggle_consumption(context, name).await,
        ["groups", name, "delete"] => groups::delete(context, name).await,
        ["brokers", name, "drain"] => brokers::drain_or_undrain(context, name, true).await,
        ["brokers", name, "undrain"] => brokers::drain_or_undrain(context, name, false).await,
        ["new-user"] => users::create(context).await,
        ["access", name] => users::edit_acls(context, name).await,
        ["access", name, "password"] => users::set_password(context, name).await,
        ["access", name, "delete"] => users::delete(context, name).await,
        _ => Err(page_not_found()),
    }
}

/// The confirmation page of a change: a form, its effect, and its button.
#[derive(Template)]
#[template(path = "change.html")]
pub(super) struct ChangeFormPage {
    f: PageLayout,
    /// The parent page. Cancel leads there too.
    crumb: Breadcrumb,
    title: String,
    lead: &'static str,
    fields: Vec<FormField>,
    /// Hidden fields, with which the form submits what the page showed.
    hidden: Vec<(&'static str, String)>,
    /// What will happen, and what follows from it.
    effect: String,
    detail: String,
    button: String,
    is_danger: bool,
    /// The error that prevented the change.
    error: RichText,
}

/// A link to the parent page.
pub(super) struct Breadcrumb {
    /// Relative to the dashboard's root.
    path: String,
    name: String,
}

impl Breadcrumb {
    fn new(path: impl Into<String>, name: impl Into<String>) -> Breadcrumb {
        Breadcrumb { path: path.into(), name: name.into() }
    }
}

/// An input field of a form.
pub(super) struct FormField {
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
    /// A selection list: pairs of value and label.
    Choice(Vec<(String, String)>),
}

impl FormField {
    pub(super) fn text(
        name: &'static str,
        label: impl Into<String>,
        value: impl Into<String>,
    ) -> FormField {
        let label = label.into();
        let value = value.into();
        FormField { name, label, value, hint: "", input: Input::Text }
    }

    pub(super) fn password(name: &'static str, label: impl Into<String>) -> FormField {
        FormField { input: Input::Password, ..FormField::text(name, label, "") }
    }

    pub(super) fn text_area(name: &'static str, label: &str) -> FormField {
        FormField { input: Input::Area, ..FormField::text(name, label, "") }
    }

    pub(super) fn choice(
        name: &'static str,
        label: &str,
        value: impl Into<String>,
        choices: &[(&str, &str)],
    ) -> FormField {
        let to_owned = |(value, text): &(&str, &str)| ((*value).to_owned(), (*text).to_owned());
        let input = Input::Choice(choices.iter().map(to_owned).collect());
        FormField { input, ..FormField::text(name, label, value) }
    }

    pub(super) fn hint(mut self, hint: &'static str) -> FormField {
        self.hint = hint;
        self
    }
}

impl ChangeFormPage {
    /// `command` is the related CLI command.
    pub(super) fn new(
        context: &PageContext<'_>,
        title: impl Into<String>,
        crumb: Breadcrumb,
        command: &str,
        button: impl Into<String>,
    ) -> ChangeFormPage {
        let title = title.into();
        ChangeFormPage {
            f: context.layout(&title, command).without_refresh(),
            crumb,
            title,
            lead: "",
            fields: Vec::new(),
            hidden: Vec::new(),
            effect: String::new(),
            detail: String::new(),
            button: button.into(),
            is_danger: false,
            error: RichText::default(),
        }
    }

    pub(super) fn field(mut self, field: FormField) -> ChangeFormPage {
        self.fields.push(field);
        self
    }

    pub(super) fn hidden(mut self, name: &'static str, value: impl Into<String>) -> ChangeFormPage {
        self.hidden.push((name, value.into()));
        self
    }

    pub(super) fn effect(
        mut self,
        effect: impl Into<String>,
        detail: impl Into<String>,
    ) -> ChangeFormPage {
        (self.effect, self.detail) = (effect.into(), detail.into());
        self
    }

    /// Makes the button red, for changes that lose messages or settings, or cause duplicates.
    pub(super) fn mark_destructive(mut self) -> ChangeFormPage {
        self.lead = "Nothing changes until you press the red button.";
        self.is_danger = true;
        self
    }

    /// Requires the user to type the name of what is deleted.
    pub(super) fn require_typed_name(self, name: &str) -> ChangeFormPage {
        self.field(FormField::text("name", format!("Type {name} to confirm"), ""))
            .mark_destructive()
    }

    pub(super) fn show(&self) -> Result<PageResponse> {
        page_response(self)
    }

    /// Shows the form if none was submitted. Otherwise `apply` makes the change, and returns where
    /// to redirect to. After invalid input, shows the form again with its values.
    pub(super) async fn show_or_apply<'a, F: Future<Output = Result<String>>>(
        self,
        form: Option<&'a SubmittedForm>,
        apply: impl FnOnce(&'a SubmittedForm) -> F,
    ) -> Result<PageResponse> {
        let Some(form) = form else { return self.show() };
        match apply(form).await {
            Ok(to) => Ok(PageResponse::Redirect(to)),
            Err(error) if error.status == StatusCode::BAD_REQUEST => {
                Ok(self.reject(form, &error.title))
            }
            Err(error) => Err(error),
        }
    }

    /// Shows a submitted form again with its values, and why nothing was changed.
    pub(super) fn reject(mut self, form: &SubmittedForm, reason: &str) -> PageResponse {
        for field in &mut self.fields {
            // A password is never sent back.
            if !matches!(field.input, Input::Password) {
                field.value = form.untrimmed(field.name).to_owned();
            }
        }
        let input: String = self.fields.iter().map(|field| field.value.as_str()).collect();
        self.error = RichText::from_error(reason, &input);
        PageResponse::Rejected(StatusCode::BAD_REQUEST, render(&self))
    }
}

/// The error for invalid input.
pub(super) fn invalid_input(text: impl Into<String>) -> PageError {
    PageError::new(StatusCode::BAD_REQUEST, text, "Check what you typed.")
}

/// Checks the name that the user typed to confirm a deletion.
pub(super) fn check_typed_name(form: &SubmittedForm, name: &str) -> Result<()> {
    match form.get("name") == name {
        true => Ok(()),
        false => Err(invalid_input(format!("Nothing was deleted: type {name}"))),
    }
}

//! Creates and deletes users, and changes their passwords and rules. A password is only typed: no page
//! ever has one.

use super::{Change, Field, check_name, wrong};
use crate::form::Form;
use crate::pages::{Context, Frame, Result, Shown, Trouble, access, render, shown};
use crate::table::Table;
use crate::text;
use askama::Template;
use axum::http::StatusCode;
use ringmq::Admin;
use ringmq::access::{Action, Rule, User, UserSpec};

#[derive(Template)]
#[template(path = "rules.html")]
struct Page {
    f: Frame,
    name: String,
    /// This page, for pages below it.
    name_link: String,
    is_administrator: bool,
    rules: Table,
    actions: Vec<&'static str>,
    trouble: String,
}

async fn find(admin: &Admin, name: &str) -> Result<User> {
    let users = admin.users(name).await?;
    users.into_iter().find(|user| user.name == name).ok_or_else(|| {
        Trouble::missing(format!("There is no user {name}"), "The Access page lists them.")
    })
}

/// Reads a new password, which is typed twice because nobody sees it.
fn new_password(form: &Form) -> Result<&str> {
    match (form.exact("password"), form.exact("again")) {
        ("", _) => Err(wrong("The password is empty")),
        (password, again) if password == again => Ok(password),
        _ => Err(wrong("The two passwords differ")),
    }
}

pub(super) async fn create(context: &Context<'_>, form: Option<&Form>) -> Result<Shown> {
    let crumb = ("access", "Access");
    let change = Change::new(context, "Create a user", crumb, "user ls", "Create the user")
        .field(Field::text("user", "Name", ""))
        .field(Field::password("password", "Password"))
        .field(Field::password("again", "Repeat the password"))
        .field(Field::choice(
            "administrator",
            "Permissions",
            "no",
            &[("no", "only what its ACLs allow"), ("yes", "everything")],
        ));
    let made: Option<Result<String>> = match form {
        Some(form) => Some(
            async {
                let name = form.get("user");
                let spec = UserSpec::new(name)
                    .password(new_password(form)?)
                    .administrator(form.get("administrator") == "yes");
                context.admin()?.create_user(spec).await?;
                Ok(context.link("access", name))
            }
            .await,
        ),
        None => None,
    };
    change.end(form, made)
}

pub(super) async fn password(
    context: &Context<'_>,
    name: &str,
    form: Option<&Form>,
) -> Result<Shown> {
    let admin = context.admin()?;
    let user = find(&admin, name).await?;
    let crumb = (&*format!("access/{}", text::encoded(name)), format!("Access / {name}"));
    let change = Change::new(context, "Set a new password", crumb, "user ls", "Set the password")
        .field(Field::password("password", "New password"))
        .field(Field::password("again", "Repeat the password"))
        .effect(format!("All connections of {name} end within a second."), "");
    let made: Option<Result<String>> = match form {
        Some(form) => Some(
            async {
                admin.update_user(UserSpec::new(user.name).password(new_password(form)?)).await?;
                Ok(context.link("access", name))
            }
            .await,
        ),
        None => None,
    };
    change.end(form, made)
}

pub(super) async fn delete(
    context: &Context<'_>,
    name: &str,
    form: Option<&Form>,
) -> Result<Shown> {
    let admin = context.admin()?;
    let user = find(&admin, name).await?;
    let crumb = (&*format!("access/{}", text::encoded(name)), format!("Access / {name}"));
    let title = format!("Delete {name}");
    let change = Change::new(context, title.clone(), crumb, "user ls", title)
        .effect(
            format!("{name} can no longer connect."),
            format!(
                "Its {} are deleted, and its connections end within a second.",
                text::counted(user.rules.len() as u64, "ACL")
            ),
        )
        .typed(name);
    let made: Option<Result<String>> = match form {
        Some(form) => Some(
            async {
                check_name(form, name)?;
                admin.delete_user(name).await?;
                Ok(format!("{}access", context.ask.root))
            }
            .await,
        ),
        None => None,
    };
    change.end(form, made)
}

/// The page of a user: its rules, and a form for a new one.
pub(super) async fn rules(context: &Context<'_>, name: &str, form: Option<&Form>) -> Result<Shown> {
    let admin = context.admin()?;
    let user = find(&admin, name).await?;
    let Some(form) = form else { return shown(&page_of(context, &user, "")) };
    let altered = match change(&user, form) {
        Ok(spec) => admin.update_user(spec).await.map_err(Trouble::from),
        Err(trouble) => Err(trouble),
    };
    match altered {
        Ok(()) => Ok(Shown::Redirect(context.link("access", name))),
        Err(trouble) if trouble.status == StatusCode::BAD_REQUEST => {
            let page = page_of(context, &find(&admin, name).await?, &trouble.title);
            Ok(Shown::Refused(trouble.status, render(&page)))
        }
        Err(trouble) => Err(trouble),
    }
}

/// The change that a button asks for: a new rule, one less, or everything allowed or not.
fn change(user: &User, form: &Form) -> Result<UserSpec> {
    let spec = UserSpec::new(&*user.name);
    Ok(match form.get("do") {
        "delete" => {
            // Another administrator may have changed the list: the rule itself has to be there.
            let rule = user.rules.iter().find(|rule| access::rule(rule) == form.get("rule"));
            spec.without_rule(rule.ok_or_else(|| wrong("This ACL no longer exists"))?.clone())
        }
        "administrator" => spec.administrator(form.get("administrator") == "yes"),
        _ => spec.rule(new_rule(form)?),
    })
}

fn new_rule(form: &Form) -> Result<Rule> {
    let chosen: Vec<&str> = form.all("action").collect();
    let actions: Vec<Action> =
        Action::ALL.into_iter().filter(|action| chosen.contains(&action.name())).collect();
    if actions.is_empty() {
        return Err(wrong("Choose at least one action"));
    }
    let rule = match form.get("effect") {
        "deny" => Rule::deny(actions),
        _ => Rule::allow(actions),
    };
    let name = form.get("name");
    let rule = match form.get("resource") {
        "cluster" => rule,
        _ if name.is_empty() => {
            return Err(wrong("Name the topic or group; a trailing * matches any suffix"));
        }
        "group" => rule.groups(name),
        "mqtt-topic" => rule.mqtt_topics(name),
        _ => rule.topics(name),
    };
    let networks = form.get("from").split([',', ' ']).filter(|network| !network.is_empty());
    Ok(networks.into_iter().try_fold(rule, Rule::from_network)?)
}

fn page_of(context: &Context<'_>, user: &User, trouble: &str) -> Page {
    let command = format!("acl ls {}", text::quoted(&user.name));
    Page {
        f: context.frame(&user.name, &command).still(),
        name: user.name.clone(),
        name_link: context.link("access", &user.name),
        is_administrator: user.is_administrator,
        rules: access::rules(context, user, true),
        actions: Action::ALL.map(Action::name).to_vec(),
        trouble: trouble.to_owned(),
    }
}

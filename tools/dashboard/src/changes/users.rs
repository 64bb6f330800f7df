//! Creates and deletes users, and changes their passwords and ACLs. No page ever contains a
//! password.

use super::{Breadcrumb, ChangeFormPage, FormField, check_typed_name, invalid_input};
use crate::form::SubmittedForm;
use crate::pages::{
    PageContext, PageError, PageLayout, PageResponse, Result, access, page_response, render,
};
use crate::table::HtmlTable;
use crate::text;
use askama::Template;
use axum::http::StatusCode;
use ringmq::Admin;
use ringmq::access::{Action, Rule, User, UserSpec};

#[derive(Template)]
#[template(path = "user-acls.html")]
struct UserAclPage {
    f: PageLayout,
    name: String,
    /// URL of this page, the prefix of its subpages.
    name_link: String,
    is_administrator: bool,
    rules: HtmlTable,
    actions: Vec<&'static str>,
    error: String,
}

async fn find_user(admin: &Admin, name: &str) -> Result<User> {
    let users = admin.users(name).await?;
    users.into_iter().find(|user| user.name == name).ok_or_else(|| {
        PageError::not_found(format!("There is no user {name}"), "The Access page lists them.")
    })
}

/// Reads a new password, which is typed twice because the input is masked.
fn new_password(form: &SubmittedForm) -> Result<&str> {
    match (form.untrimmed("password"), form.untrimmed("again")) {
        ("", _) => Err(invalid_input("The password is empty")),
        (password, again) if password == again => Ok(password),
        _ => Err(invalid_input("The two passwords differ")),
    }
}

pub(super) async fn create(context: &PageContext<'_>) -> Result<PageResponse> {
    let crumb = Breadcrumb::new("access", "Access");
    let change = ChangeFormPage::new(context, "Create a user", crumb, "user ls", "Create the user")
        .field(FormField::text("user", "Name", ""))
        .field(FormField::password("password", "Password"))
        .field(FormField::password("again", "Repeat the password"))
        .field(FormField::choice(
            "administrator",
            "Permissions",
            "no",
            &[("no", "only what its ACLs allow"), ("yes", "everything")],
        ));
    change
        .show_or_apply(context.form, |form| async move {
            let name = form.get("user");
            let spec = UserSpec::new(name)
                .password(new_password(form)?)
                .administrator(form.get("administrator") == "yes");
            context.admin()?.create_user(spec).await?;
            Ok(context.link("access", name))
        })
        .await
}

pub(super) async fn set_password(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let admin = context.admin()?;
    let user = find_user(&admin, name).await?;
    let crumb =
        Breadcrumb::new(format!("access/{}", text::url_encode(name)), format!("Access / {name}"));
    let change =
        ChangeFormPage::new(context, "Set a new password", crumb, "user ls", "Set the password")
            .field(FormField::password("password", "New password"))
            .field(FormField::password("again", "Repeat the password"))
            .effect(format!("All connections of {name} end within a second."), "");
    change
        .show_or_apply(context.form, |form| async move {
            admin.update_user(UserSpec::new(user.name).password(new_password(form)?)).await?;
            Ok(context.link("access", name))
        })
        .await
}

pub(super) async fn delete(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let admin = context.admin()?;
    let user = find_user(&admin, name).await?;
    let crumb =
        Breadcrumb::new(format!("access/{}", text::url_encode(name)), format!("Access / {name}"));
    let title = format!("Delete {name}");
    let change = ChangeFormPage::new(context, title.clone(), crumb, "user ls", title)
        .effect(
            format!("{name} can no longer connect."),
            format!(
                "Its {} are deleted, and its connections end within a second.",
                text::pluralize(user.rules.len() as u64, "ACL")
            ),
        )
        .require_typed_name(name);
    change
        .show_or_apply(context.form, |form| async move {
            check_typed_name(form, name)?;
            admin.delete_user(name).await?;
            Ok(format!("{}access", context.request.root))
        })
        .await
}

/// Shows a user's ACL rules with a form for a new one, or applies the submitted change.
pub(super) async fn edit_acls(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let admin = context.admin()?;
    let user = find_user(&admin, name).await?;
    let Some(form) = context.form else { return page_response(&acl_page(context, &user, "")) };
    let altered = match update_from_form(&user, form) {
        Ok(spec) => admin.update_user(spec).await.map_err(PageError::from),
        Err(error) => Err(error),
    };
    match altered {
        Ok(()) => Ok(PageResponse::Redirect(context.link("access", name))),
        Err(error) if error.status == StatusCode::BAD_REQUEST => {
            let page = acl_page(context, &find_user(&admin, name).await?, &error.title);
            Ok(PageResponse::Rejected(error.status, render(&page)))
        }
        Err(error) => Err(error),
    }
}

/// Builds the update that the form requests: add or delete an ACL rule, or set the administrator
/// flag.
fn update_from_form(user: &User, form: &SubmittedForm) -> Result<UserSpec> {
    let spec = UserSpec::new(&*user.name);
    Ok(match form.get("do") {
        "delete" => {
            // Match the rule by its text: another administrator may have changed the list.
            let rule = user.rules.iter().find(|rule| access::format_rule(rule) == form.get("rule"));
            spec.without_rule(
                rule.ok_or_else(|| invalid_input("This ACL no longer exists"))?.clone(),
            )
        }
        "administrator" => spec.administrator(form.get("administrator") == "yes"),
        _ => spec.rule(parse_acl_rule(form)?),
    })
}

fn parse_acl_rule(form: &SubmittedForm) -> Result<Rule> {
    let chosen: Vec<&str> = form.all("action").collect();
    let actions: Vec<Action> =
        Action::ALL.into_iter().filter(|action| chosen.contains(&action.name())).collect();
    if actions.is_empty() {
        return Err(invalid_input("Choose at least one action"));
    }
    let rule = match form.get("effect") {
        "deny" => Rule::deny(actions),
        _ => Rule::allow(actions),
    };
    let name = form.get("name");
    let rule = match form.get("resource") {
        "cluster" => rule,
        _ if name.is_empty() => {
            return Err(invalid_input("Name the topic or group; a trailing * matches any suffix"));
        }
        "group" => rule.groups(name),
        "mqtt-topic" => rule.mqtt_topics(name),
        _ => rule.topics(name),
    };
    let networks = form.get("from").split([',', ' ']).filter(|network| !network.is_empty());
    Ok(networks.into_iter().try_fold(rule, Rule::from_network)?)
}

fn acl_page(context: &PageContext<'_>, user: &User, error: &str) -> UserAclPage {
    let command = format!("acl ls {}", text::shell_quote(&user.name));
    UserAclPage {
        f: context.layout(&user.name, &command).without_refresh(),
        name: user.name.clone(),
        name_link: context.link("access", &user.name),
        is_administrator: user.is_administrator,
        rules: access::acl_table(context, user, true),
        actions: Action::ALL.map(Action::name).to_vec(),
        error: error.to_owned(),
    }
}

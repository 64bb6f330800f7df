//! The page on which visitors sign in, and its way back.

use crate::ask::{Ask, cookie};
use crate::assets::VERSION;
use crate::form::Form;
use crate::pages::{Shown, own_page, render};
use crate::server::{App, Login};
use crate::sessions::Unknown;
use crate::text;
use askama::Template;
use axum::http::{HeaderMap, StatusCode};

/// Proxies say with it how a browser reached them.
const PROTOCOL: &str = "x-forwarded-proto";

#[derive(Template)]
#[template(path = "sign-in.html")]
struct Page {
    root: String,
    version: &'static str,
    theme: Option<&'static str>,
    /// The page that follows, encoded, and a link to it.
    back: String,
    back_link: String,
    token: String,
    user: String,
    trouble: String,
    /// Why visitors who have not signed in see nothing, although they usually do.
    note: String,
}

/// Leads to the page on which visitors sign in, and from there back to this one.
pub(crate) fn redirect(ask: &Ask) -> Shown {
    let back = text::encoded(&ask.here);
    let query = if back.is_empty() { back } else { format!("?back={back}") };
    Shown::Redirect(format!("{}sign-in{query}", ask.root))
}

pub(crate) fn page(app: &App, ask: &Ask, user: &str, trouble: &str) -> Shown {
    let page = render(&Page {
        root: ask.root.clone(),
        version: VERSION,
        theme: ask.theme.attribute(),
        back: text::encoded(ask.get("back")),
        back_link: own_page(&ask.root, ask.get("back")),
        token: app.token.to_string(),
        user: user.to_owned(),
        trouble: trouble.to_owned(),
        note: note(app),
    });
    match trouble {
        "" => Shown::Page(page),
        _ => Shown::Refused(StatusCode::FORBIDDEN, page),
    }
}

/// What is wrong with the dashboard's own user, if it has one. The log names the user.
fn note(app: &App) -> String {
    let (Some(login), Some(since)) = (&app.config.login, app.watch.refused_since()) else {
        return String::new();
    };
    let advice = match login.file {
        Some(_) => "Pages open again when its password file has the right one.",
        None => "Start the dashboard again with the right one.",
    };
    let since = text::time(since);
    format!("The cluster has rejected this dashboard's own password since {since}. {advice}")
}

/// Takes what was typed.
pub(crate) async fn take(app: &App, ask: &Ask, headers: &HeaderMap, form: &Form) -> Shown {
    let name = form.get("user");
    if form.exact("token") != &*app.token {
        // A page from before a restart, or from elsewhere.
        return page(app, ask, name, "This page has expired. Sign in again.");
    }
    let login =
        Login { name: name.to_owned(), password: form.exact("password").to_owned(), file: None };
    match app.sessions.sign_in(app, login).await {
        Ok(id) => Shown::Cookie {
            to: own_page(&ask.root, ask.get("back")),
            cookie: format!("{}={id}; {}", app.cookie, attributes(app, headers)),
        },
        Err(Unknown::Wrong) => page(app, ask, name, "Wrong name or password"),
        Err(Unknown::Away(why)) => {
            page(app, ask, name, &format!("Your password cannot be checked at the moment: {why}"))
        }
    }
}

/// Ends the session.
pub(crate) fn out(app: &App, ask: &Ask, headers: &HeaderMap) -> Shown {
    if let Some(id) = cookie(headers, &app.cookie) {
        app.sessions.end(id);
    }
    let cookie = format!("{}=; Max-Age=0; {}", app.cookie, attributes(app, headers));
    Shown::Cookie { to: ask.root.clone(), cookie }
}

/// Scripts do not see the cookie, and other sites cannot have it sent.
fn attributes(app: &App, headers: &HeaderMap) -> &'static str {
    let is_encrypted = app.config.certificate.is_some()
        || headers.get(PROTOCOL).is_some_and(|protocol| protocol.as_bytes() == b"https");
    match is_encrypted {
        true => "Path=/; HttpOnly; SameSite=Strict; Secure",
        false => "Path=/; HttpOnly; SameSite=Strict",
    }
}

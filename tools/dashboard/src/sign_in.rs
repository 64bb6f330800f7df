//! Sign-in and sign-out, and the redirect back to the requested page.

use crate::assets::VERSION;
use crate::form::SubmittedForm;
use crate::pages::{PageResponse, render, safe_redirect_url};
use crate::request::{PageRequest, cookie};
use crate::server::{DashboardState, LoginCredentials};
use crate::sessions::SignInError;
use crate::text;
use askama::Template;
use axum::http::{HeaderMap, StatusCode};

/// Header in which a proxy reports the scheme that the browser used.
const FORWARDED_PROTO: &str = "x-forwarded-proto";

#[derive(Template)]
#[template(path = "sign-in.html")]
struct SignInPage {
    root: String,
    version: &'static str,
    theme: Option<&'static str>,
    /// The page to return to after sign-in, URL-encoded and as a link.
    back: String,
    back_link: String,
    token: String,
    user: String,
    error: String,
    /// Explains why anonymous access, which normally works, is unavailable.
    note: String,
}

/// Redirects to the sign-in page, which then returns to the requested one.
pub(crate) fn redirect_to_sign_in(request: &PageRequest) -> PageResponse {
    let back = text::url_encode(&request.here);
    let query = if back.is_empty() { back } else { format!("?back={back}") };
    PageResponse::Redirect(format!("{}sign-in{query}", request.root))
}

pub(crate) fn show_form(
    app: &DashboardState,
    request: &PageRequest,
    user: &str,
    error: &str,
) -> PageResponse {
    let page = render(&SignInPage {
        root: request.root.clone(),
        version: VERSION,
        theme: request.theme.attribute(),
        back: text::url_encode(request.param("back")),
        back_link: safe_redirect_url(&request.root, request.param("back")),
        token: app.token.to_string(),
        user: user.to_owned(),
        error: error.to_owned(),
        note: rejected_login_note(app),
    });
    match error {
        "" => PageResponse::Page(page),
        _ => PageResponse::Rejected(StatusCode::FORBIDDEN, page),
    }
}

/// What is wrong with the dashboard's own user, if it has one. The log names the user.
fn rejected_login_note(app: &DashboardState) -> String {
    let (Some(login), Some(since)) = (&app.config.login, app.poller.auth_failed_since()) else {
        return String::new();
    };
    let advice = match login.password_file {
        Some(_) => "Pages open again when its password file has the right one.",
        None => "Start the dashboard again with the right one.",
    };
    let since = text::time(since);
    format!("The cluster has rejected this dashboard's own password since {since}. {advice}")
}

/// Handles the submitted sign-in form.
pub(crate) async fn handle_sign_in(
    app: &DashboardState,
    request: &PageRequest,
    headers: &HeaderMap,
    form: &SubmittedForm,
) -> PageResponse {
    let name = form.get("user");
    if form.untrimmed("token") != &*app.token {
        // The form predates a restart, or comes from another site.
        return show_form(app, request, name, "This page has expired. Sign in again.");
    }
    let login = LoginCredentials {
        name: name.to_owned(),
        password: form.untrimmed("password").to_owned(),
        password_file: None,
    };
    match app.sessions.sign_in(app, login).await {
        Ok(id) => PageResponse::RedirectWithCookie {
            to: safe_redirect_url(&request.root, request.param("back")),
            cookie: format!(
                "{}={id}; {}",
                app.session_cookie_name,
                cookie_attributes(app, headers)
            ),
        },
        Err(SignInError::InvalidCredentials) => {
            show_form(app, request, name, "Wrong name or password")
        }
        Err(SignInError::Unavailable(reason)) => show_form(
            app,
            request,
            name,
            &format!("Your password cannot be checked at the moment: {reason}"),
        ),
    }
}

/// Ends the session.
pub(crate) fn handle_sign_out(
    app: &DashboardState,
    request: &PageRequest,
    headers: &HeaderMap,
) -> PageResponse {
    if let Some(id) = cookie(headers, &app.session_cookie_name) {
        app.sessions.remove(id);
    }
    let cookie =
        format!("{}=; Max-Age=0; {}", app.session_cookie_name, cookie_attributes(app, headers));
    PageResponse::RedirectWithCookie { to: request.root.clone(), cookie }
}

/// Attributes of the session cookie: hidden from scripts, and not sent with cross-site requests.
fn cookie_attributes(app: &DashboardState, headers: &HeaderMap) -> &'static str {
    let is_encrypted = app.config.certificate.is_some()
        || headers.get(FORWARDED_PROTO).is_some_and(|protocol| protocol.as_bytes() == b"https");
    match is_encrypted {
        true => "Path=/; HttpOnly; SameSite=Strict; Secure",
        false => "Path=/; HttpOnly; SameSite=Strict",
    }
}

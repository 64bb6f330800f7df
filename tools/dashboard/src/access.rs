//! Authenticates requests and decides their permissions. No other module does.
//!
//! - A cluster without access control serves everybody, and so does the dashboard. It listens on
//!   loopback only, unless `--insecure` is given.
//! - A cluster with access control has users: dashboard users sign in as one of them
//!   (`sessions.rs`). If the dashboard was given `--anonymous-user`, those who have not signed in see
//!   what that user sees.
//!
//! A foreign web page must not use the dashboard through a local browser. The browser would send
//! that page's host name, which is rejected. It would not send the session cookie either, and forms
//! need a CSRF token.

use crate::cluster::ClusterPoller;
use crate::form::SubmittedForm;
use crate::pages::PageError;
use crate::request::cookie;
use crate::server::{DashboardConfig, DashboardState};
use axum::http::HeaderMap;
use axum::http::StatusCode;
use axum::http::header::HOST;
use ringmq_service::exposure::is_allowed_host_header;
use std::sync::Arc;

/// The header that marks a page's automatic refresh requests.
const LIVE_REFRESH_HEADER: &str = "x-live";

/// The dashboard user behind a request, and their permissions.
#[derive(Clone)]
pub(crate) struct DashboardUser {
    /// The name of the signed-in user, if any.
    pub(crate) user: Option<String>,
    /// Whether signing in is offered, to see or change more.
    pub(crate) can_sign_in: bool,
    pub(crate) may_change: bool,
    /// The CSRF token, which every form that makes a change must carry.
    pub(crate) token: Arc<str>,
    /// The cluster state that this user sees.
    pub(crate) poller: Arc<ClusterPoller>,
}

/// Why a request is not served.
pub(crate) enum AccessRejection {
    /// The user must sign in first.
    SignInRequired,
    Denied(PageError),
}

/// Determines the user behind a request.
pub(crate) async fn authenticate(
    headers: &HeaderMap,
    app: &DashboardState,
) -> Result<DashboardUser, AccessRejection> {
    let config = &app.config;
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let is_own = is_allowed_host_header(host, &config.allowed_hosts);
    if !config.insecure && !is_own {
        return Err(AccessRejection::Denied(PageError::forbidden(
            format!("This dashboard is not served as {host}"),
            "Open it at localhost, or name the host with --host when you start it.",
        )));
    }
    let session = cookie(headers, &app.session_cookie_name).and_then(|id| {
        let is_used = !headers.contains_key(LIVE_REFRESH_HEADER);
        app.sessions.find(id, config.idle_timeout, is_used)
    });
    if let Some(session) = session {
        let watch = Arc::clone(&session.account.poller);
        return Ok(DashboardUser {
            user: watch.login().map(|login| login.name.clone()),
            can_sign_in: false,
            may_change: config.writable,
            token: session.token,
            poller: watch,
        });
    }
    let seen = app.poller.last_result().await;
    if seen.auth_failed_since.is_some() {
        return Err(AccessRejection::SignInRequired);
    }
    let is_guarded = seen.snapshot.as_ref().is_some_and(|snapshot| snapshot.has_access_control);
    // The dashboard's client certificate can name a user too.
    if is_guarded && config.login.is_none() {
        return Err(AccessRejection::SignInRequired);
    }
    if !is_guarded && requires_authentication(config) {
        return Err(AccessRejection::Denied(match seen.snapshot {
            Some(_) => PageError::forbidden(
                "This cluster does not require authentication",
                "Others can reach this dashboard, so it requires authentication: set access = \
                 \"on\" on the servers, or start the dashboard with --insecure.",
            ),
            None => PageError::unavailable("The cluster is unreachable", "Try again in a moment."),
        }));
    }
    Ok(DashboardUser {
        can_sign_in: is_guarded,
        // Under an unknown host name (DNS rebinding), any web page could read the token.
        may_change: config.writable && !is_guarded && is_own,
        ..anonymous_user(app)
    })
}

/// An anonymous user who may change nothing.
pub(crate) fn anonymous_user(app: &DashboardState) -> DashboardUser {
    DashboardUser {
        user: None,
        can_sign_in: false,
        may_change: false,
        token: Arc::clone(&app.token),
        poller: Arc::clone(&app.poller),
    }
}

impl DashboardUser {
    /// Checks that a form comes from a page that this user opened.
    pub(crate) fn check_csrf_token(&self, form: &SubmittedForm) -> Result<(), PageError> {
        if form.untrimmed("token") == &*self.token {
            return Ok(());
        }
        Err(PageError::new(
            StatusCode::FORBIDDEN,
            "Nothing was changed: the page has expired",
            "Go back, load the page again, and repeat the change.",
        ))
    }
}

/// Whether other hosts can reach the dashboard, and `--insecure` is not set.
pub(crate) fn requires_authentication(config: &DashboardConfig) -> bool {
    !config.listen.ip().is_loopback() && !config.insecure
}

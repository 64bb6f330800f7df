//! Who a request comes from, and what they may do. This is the only place that decides it.
//!
//! - A cluster without access control serves everybody, and so does the dashboard. It listens on
//!   loopback only, unless `--insecure` is given.
//! - A cluster with access control knows its users: visitors sign in as one of them (`sessions.rs`).
//!   If the dashboard itself was given a user, those who have not signed in see what that user sees.
//!
//! A web page from elsewhere must not use the dashboard through the browser of somebody on this
//! machine. The browser would name that page's host, which is refused. Nor does it send the cookie of
//! a session along, and forms need a text that only pages of this dashboard know.

use crate::ask::cookie;
use crate::cluster::Watch;
use crate::form::Form;
use crate::pages::Trouble;
use crate::server::{App, Config};
use axum::http::HeaderMap;
use axum::http::StatusCode;
use axum::http::header::HOST;
use ringmq_service::exposure::is_own_host;
use std::sync::Arc;

/// Pages that ask for new values by themselves have this header.
const LIVE: &str = "x-live";

/// Who a request comes from, and what they may do.
#[derive(Clone)]
pub(crate) struct Visitor {
    /// The user as whom they signed in.
    pub(crate) user: Option<String>,
    /// They can sign in to see or to change more.
    pub(crate) can_sign_in: bool,
    pub(crate) may_change: bool,
    /// Must be in each form that changes something.
    pub(crate) token: Arc<str>,
    /// What they see.
    pub(crate) watch: Arc<Watch>,
}

/// Why a request is not served.
pub(crate) enum Refusal {
    /// Its visitor has to sign in.
    SignIn,
    Denied(Trouble),
}

/// Decides who a request comes from.
pub(crate) async fn visitor(headers: &HeaderMap, app: &App) -> Result<Visitor, Refusal> {
    let config = &app.config;
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let is_own = is_own_host(host, &config.hosts);
    if !config.insecure && !is_own {
        return Err(Refusal::Denied(Trouble::denied(
            format!("This dashboard is not served as {host}"),
            "Open it at localhost, or name the host with --host when you start it.",
        )));
    }
    let session = cookie(headers, &app.cookie).and_then(|id| {
        let is_used = !headers.contains_key(LIVE);
        app.sessions.find(id, config.idle, is_used)
    });
    if let Some(session) = session {
        let watch = Arc::clone(&session.account.watch);
        return Ok(Visitor {
            user: watch.login().map(|login| login.name.clone()),
            can_sign_in: false,
            may_change: config.writable,
            token: session.token,
            watch,
        });
    }
    let seen = app.watch.seen().await;
    if seen.refused_since.is_some() {
        return Err(Refusal::SignIn);
    }
    let is_guarded = seen.snapshot.as_ref().is_some_and(|snapshot| snapshot.is_guarded);
    if !is_guarded && has_strangers(config) {
        return Err(Refusal::Denied(match seen.snapshot {
            Some(_) => Trouble::denied(
                "This cluster does not require authentication",
                "Others can reach this dashboard, so it requires authentication: set access = \
                 \"on\" on the servers, or start the dashboard with --insecure.",
            ),
            None => Trouble::away("The cluster is unreachable", "Try again in a moment."),
        }));
    }
    Ok(Visitor {
        can_sign_in: is_guarded,
        // Under a name that somebody else may have made point here, any web page could read the token.
        may_change: config.writable && !is_guarded && is_own,
        ..nobody(app)
    })
}

/// Somebody of whom nothing is known.
pub(crate) fn nobody(app: &App) -> Visitor {
    Visitor {
        user: None,
        can_sign_in: false,
        may_change: false,
        token: Arc::clone(&app.token),
        watch: Arc::clone(&app.watch),
    }
}

impl Visitor {
    /// Checks that a form comes from a page that this visitor opened.
    pub(crate) fn check(&self, form: &Form) -> Result<(), Trouble> {
        if form.exact("token") == &*self.token {
            return Ok(());
        }
        Err(Trouble::new(
            StatusCode::FORBIDDEN,
            "Nothing was changed: the page has expired",
            "Go back, load the page again, and repeat the change.",
        ))
    }
}

/// Whether somebody on another machine can reach the dashboard.
pub(crate) fn has_strangers(config: &Config) -> bool {
    !config.listen.ip().is_loopback() && !config.insecure
}

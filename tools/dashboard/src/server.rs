//! The dashboard's HTTP server: listens, routes requests to pages, and responds.
//!
//! Invariants:
//! - every response has the headers that keep a browser from loading or running anything from
//!   elsewhere;
//! - only `POST` changes something, only if the dashboard was started with `--writable`, and only
//!   with the CSRF token from its own pages.

use crate::access::{self, AccessRejection, DashboardUser};
use crate::access_denied;
use crate::assets;
use crate::changes::{self, ResetUndoStore};
use crate::cluster::ClusterPoller;
use crate::form::SubmittedForm;
use crate::limits::SearchLimits;
use crate::pages::{self, PageError, PageResponse};
use crate::request::PageRequest;
use crate::sessions::{SessionStore, random_token};
use crate::sign_in;
use anyhow::{Context as _, ensure};
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_TYPE, LOCATION,
    SET_COOKIE,
};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use futures_util::future::BoxFuture;
use ringmq::Tls;
use ringmq_service::BoundedListener;
use ringmq_service::tls::{self, TlsFiles};
use ringmq_text::secret::read_password_file;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Settings of the dashboard.
#[derive(Debug, Clone)]
pub struct DashboardConfig {
    /// Addresses of the cluster's name servers.
    pub namesrv: String,
    /// The only cluster to show, if several share the name servers.
    pub cluster_name: Option<String>,
    /// How connections to the cluster are encrypted, if they are.
    pub tls: Option<Tls>,
    /// The credentials used for anonymous dashboard users, if any.
    pub login: Option<LoginCredentials>,
    /// Address to listen on. Port 0 picks a free one.
    pub listen: SocketAddr,
    /// Serve everybody who can reach the address, even without authentication.
    pub insecure: bool,
    /// Paths of the certificate and private key for HTTPS.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Path under which a proxy shows the dashboard, as in `/ringmq`; empty: none.
    pub base_path: String,
    /// Names of hosts under which the dashboard is reached, besides `localhost`.
    pub allowed_hosts: Vec<String>,
    /// A group is lagging when its oldest message has waited longer than this.
    pub lag_threshold: Duration,
    /// Whether pages can change the cluster.
    pub writable: bool,
    /// Users who open no page for this long have to sign in again.
    pub idle_timeout: Duration,
    /// Maximum number of sessions. Beyond it, the least recently used one is evicted.
    pub sessions_max: usize,
    /// What a search for messages may cost.
    pub limits: SearchLimits,
    /// Prefix of the CLI commands that pages show, as in `ringmq --namesrv 10.0.0.1:9876`.
    pub command: String,
}

/// Name and password of a user.
#[derive(Clone, PartialEq, Eq)]
pub struct LoginCredentials {
    /// The user name.
    pub name: String,
    /// The password.
    pub password: String,
    /// A file with the password in its first line. It is read again when the cluster rejects the
    /// password.
    pub password_file: Option<PathBuf>,
}

impl LoginCredentials {
    /// Returns these credentials with the password reread from its file. An unreadable file changes
    /// nothing.
    pub(crate) fn reload_password(&self) -> LoginCredentials {
        let password = self.password_file.as_deref().and_then(|file| read_password_file(file).ok());
        // An empty file is about to be written.
        let password = password.filter(|password| !password.is_empty());
        let password = password.unwrap_or_else(|| self.password.clone());
        LoginCredentials { password, ..self.clone() }
    }
}

impl fmt::Debug for LoginCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({}, ..)", self.name)
    }
}

impl Default for DashboardConfig {
    fn default() -> DashboardConfig {
        DashboardConfig {
            namesrv: "127.0.0.1:9876".to_owned(),
            cluster_name: None,
            tls: None,
            login: None,
            listen: ([127, 0, 0, 1], 8082).into(),
            insecure: false,
            certificate: None,
            base_path: String::new(),
            allowed_hosts: Vec::new(),
            lag_threshold: Duration::from_secs(60),
            writable: false,
            idle_timeout: Duration::from_secs(30 * 60),
            sessions_max: 100,
            limits: SearchLimits::default(),
            command: "ringmq".to_owned(),
        }
    }
}

/// State shared by all requests.
pub(crate) struct DashboardState {
    pub(crate) config: DashboardConfig,
    /// The cluster poller for anonymous users.
    pub(crate) poller: Arc<ClusterPoller>,
    pub(crate) sessions: SessionStore,
    /// Name of the cookie with the session. Browsers send cookies to all ports of a host, so each
    /// dashboard has its own.
    pub(crate) session_cookie_name: String,
    /// CSRF token for users without a session.
    pub(crate) token: Arc<str>,
    pub(crate) undos: ResetUndoStore,
}

/// A running dashboard server. It stops when this is dropped.
#[derive(Debug)]
pub struct DashboardServer {
    address: SocketAddr,
    is_encrypted: bool,
    tasks: JoinSet<()>,
}

impl DashboardServer {
    /// The address that the server listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Whether browsers reach it with `https`.
    pub fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    /// Serves until the future is dropped.
    pub async fn run(mut self) {
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Listens, and serves in the background. The cluster may start later.
///
/// The future is boxed, so that the server is compiled in this crate and not in each caller.
pub fn start(mut config: DashboardConfig) -> BoxFuture<'static, anyhow::Result<DashboardServer>> {
    Box::pin(async move {
        let listen = config.listen;
        ensure!(
            listen.ip().is_loopback() || config.insecure || config.certificate.is_some(),
            "anyone on the network could read messages and passwords in transit to {listen}: listen \
         on 127.0.0.1, name a certificate with --https-cert and --https-key, or add --insecure if \
         the network is trusted"
        );
        ensure!(!config.lag_threshold.is_zero(), "--late-after must be greater than 0");
        ensure!(!config.idle_timeout.is_zero(), "--idle must be greater than 0");
        ensure!(config.sessions_max > 0, "--sessions must be at least 1");
        config.limits.validate()?;
        config.base_path = match config.base_path.trim_matches('/') {
            "" => String::new(),
            path => format!("/{path}"),
        };
        let tls = match config.certificate.clone() {
            Some((cert, key)) => {
                let files = TlsFiles { cert: Some(cert), key: Some(key), ..TlsFiles::default() };
                tls::ServerTls::load_for_browsers(files).context("cannot serve HTTPS")?
            }
            None => None,
        };
        let listener = TcpListener::bind(listen).await.with_context(|| {
            format!("cannot serve the dashboard on {listen}: choose another port, or 0 for any")
        })?;
        let address = listener.local_addr()?;
        let idle = config.idle_timeout;
        let app = Arc::new(DashboardState {
            poller: Arc::new(ClusterPoller::new(config.login.clone(), None)),
            config,
            sessions: SessionStore::new(),
            session_cookie_name: format!("ringmq-session-{}", address.port()),
            token: random_token().into(),
            undos: ResetUndoStore::default(),
        });
        let mut tasks = JoinSet::new();
        let polling = Arc::clone(&app);
        tasks.spawn(async move { polling.poller.run(&polling.config).await });
        let sweeping = Arc::clone(&app);
        tasks.spawn(async move { sweeping.sessions.expire_periodically(idle).await });
        if let Some(tls) = tls.clone() {
            tasks.spawn(async move { tls.watch_files().await });
        }
        let is_encrypted = tls.is_some();
        let router = Router::new().fallback(serve).with_state(app);
        tasks.spawn(async move {
            if let Err(error) = axum::serve(BoundedListener::new(listener, tls), router).await {
                tracing::error!(%error, "the dashboard is no longer served");
            }
        });
        Ok(DashboardServer { address, is_encrypted, tasks })
    })
}

async fn serve(State(app): State<Arc<DashboardState>>, request: Request) -> Response {
    let accepts_gzip = request
        .headers()
        .get_all(ACCEPT_ENCODING)
        .iter()
        .any(|encodings| encodings.to_str().is_ok_and(|encodings| encodings.contains("gzip")));
    let mut response = handle_request(&app, request, accepts_gzip).await;
    for (name, value) in [
        ("content-security-policy", "default-src 'self'"),
        ("x-content-type-options", "nosniff"),
        ("x-frame-options", "DENY"),
        ("referrer-policy", "same-origin"),
    ] {
        let name = HeaderName::from_static(name);
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn handle_request(app: &DashboardState, request: Request, accepts_gzip: bool) -> Response {
    let (parts, body) = request.into_parts();
    let is_post = parts.method == Method::POST;
    let read_only = || {
        let text = "this dashboard is read-only: use GET, or start it with --writable\n";
        (StatusCode::METHOD_NOT_ALLOWED, text).into_response()
    };
    if !is_post && ![Method::GET, Method::HEAD].contains(&parts.method) {
        return read_only();
    }
    let request = PageRequest::parse(&parts.uri, &parts.headers, &app.config.base_path);
    let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
    if let (false, ["assets", name]) = (is_post, path.as_slice()) {
        return assets::serve(name, accepts_gzip);
    }
    let viewer = access::authenticate(&parts.headers, app).await;
    let (viewer, response) = match (viewer, path.as_slice()) {
        (Err(AccessRejection::Denied(error)), _) => (None, Err(error)),
        (viewer, ["sign-in"]) => {
            let has_session = viewer.is_ok_and(|viewer| !viewer.can_sign_in);
            let response = match (has_session, is_post) {
                (true, _) => Ok(PageResponse::Redirect(request.root.clone())),
                (false, false) => Ok(sign_in::show_form(app, &request, "", "")),
                (false, true) => match SubmittedForm::read(body).await {
                    Ok(form) => {
                        Ok(sign_in::handle_sign_in(app, &request, &parts.headers, &form).await)
                    }
                    Err(error) => Err(error),
                },
            };
            (None, response)
        }
        (Err(AccessRejection::SignInRequired), _) => {
            (None, Ok(sign_in::redirect_to_sign_in(&request)))
        }
        (Ok(viewer), ["sign-out"]) if is_post => {
            let response = match SubmittedForm::read(body)
                .await
                .and_then(|form| viewer.check_csrf_token(&form))
            {
                Ok(()) => Ok(sign_in::handle_sign_out(app, &request, &parts.headers)),
                Err(error) => Err(error),
            };
            (Some(viewer), response)
        }
        (Ok(viewer), _) if is_post && !viewer.may_change => {
            // The user may be allowed to make changes after signing in.
            if !(app.config.writable && viewer.can_sign_in) {
                return read_only();
            }
            (None, Ok(sign_in::redirect_to_sign_in(&request)))
        }
        (Ok(viewer), _) if is_post => {
            let response = handle_post(app, &request, &viewer, body).await;
            (Some(viewer), response)
        }
        (Ok(viewer), _) => {
            let response = pages::route_page(app, &request, &viewer).await;
            (Some(viewer), response)
        }
    };
    match response {
        Ok(PageResponse::Page(html)) => html_response(StatusCode::OK, html, accepts_gzip),
        Ok(PageResponse::Rejected(status, html)) => html_response(status, html, accepts_gzip),
        Ok(PageResponse::Redirect(to)) => (StatusCode::SEE_OTHER, [(LOCATION, to)]).into_response(),
        Ok(PageResponse::RedirectWithCookie { to, cookie }) => {
            (StatusCode::SEE_OTHER, [(LOCATION, to), (SET_COOKIE, cookie)]).into_response()
        }
        Ok(PageResponse::Download { name, content_type, body }) => {
            let headers = [
                (CONTENT_TYPE, content_type.to_owned()),
                (CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
                (CACHE_CONTROL, "no-store".to_owned()),
            ];
            (headers, body).into_response()
        }
        Err(error) => {
            let status = error.status;
            html_response(
                status,
                pages::render_error_page(app, &request, viewer.as_ref(), error).await,
                accepts_gzip,
            )
        }
    }
}

/// Checks the form's CSRF token, and applies its change.
async fn handle_post(
    app: &DashboardState,
    request: &PageRequest,
    viewer: &DashboardUser,
    body: Body,
) -> pages::Result<PageResponse> {
    let form = SubmittedForm::read(body).await?;
    viewer.check_csrf_token(&form)?;
    let context = pages::build_page_context(app, request, viewer, Some(&form)).await?;
    let response = changes::route_change(&context).await;
    // Poll whatever the outcome, so that the next page shows the current state.
    viewer.poller.poll_now();
    response
}

/// Shorter pages are sent uncompressed.
const COMPRESS_MIN_BYTES: usize = 1024;

fn html_response(status: StatusCode, html: String, accepts_gzip: bool) -> Response {
    // Keep message contents out of the browser's cache.
    let headers = [(CONTENT_TYPE, "text/html; charset=utf-8"), (CACHE_CONTROL, "no-store")];
    if accepts_gzip && html.len() >= COMPRESS_MIN_BYTES {
        let compressed = assets::gzip(html.as_bytes(), Compression::fast());
        (status, headers, [(CONTENT_ENCODING, "gzip")], compressed).into_response()
    } else {
        (status, headers, html).into_response()
    }
}

impl From<ringmq::Error> for PageError {
    fn from(error: ringmq::Error) -> PageError {
        use ringmq::ErrorKind as K;
        let text = error.to_string();
        match error.kind() {
            K::NotFound => PageError::not_found(text, "It may have been deleted, or have expired."),
            K::Invalid if error.operation() == ringmq::gateway::SELECT_CLUSTER_OPERATION => {
                PageError::new(StatusCode::BAD_REQUEST, text, "Start the dashboard with that flag.")
            }
            K::Invalid | K::Exists | K::BadFilter | K::OutOfRange => {
                PageError::new(StatusCode::BAD_REQUEST, text, "Check what you typed.")
            }
            K::Denied => access_denied::to_page_error(&text),
            _ => PageError::unavailable(text, "The page works again when the brokers do."),
        }
    }
}

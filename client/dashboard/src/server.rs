//! HTTP: listens, finds the page for a path, and answers.
//!
//! Invariants:
//! - every answer has the headers that keep a browser from loading or running anything from
//!   elsewhere;
//! - only `POST` changes something, only if the dashboard was started with `--writable`, and only with
//!   a text that its own pages have.

use crate::access::{self, Refusal, Visitor};
use crate::ask::Ask;
use crate::assets;
use crate::changes::{self, Undos};
use crate::cluster::Watch;
use crate::form::Form;
use crate::limits::SearchLimits;
use crate::pages::{self, Shown, Trouble};
use crate::refusal;
use crate::sessions::{Sessions, secret};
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
use ringmq_service::Bounded;
use ringmq_service::tls::{self, TlsFiles};
use ringmq_text::secret::password_in;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Settings of the dashboard.
#[derive(Debug, Clone)]
pub struct Config {
    /// Addresses of the cluster's name servers.
    pub namesrv: String,
    /// The only cluster to show, if several share the name servers.
    pub cluster_name: Option<String>,
    /// How connections to the cluster are encrypted, if they are.
    pub tls: Option<Tls>,
    /// The user whose view visitors get who have not signed in. Default: the one that the environment
    /// names, if any.
    pub login: Option<Login>,
    /// Address to listen on. Port 0 picks a free one.
    pub listen: SocketAddr,
    /// Serve everybody who can reach the address, even if nobody is asked for a password.
    pub insecure: bool,
    /// Certificate and private key with which browsers are served, as files.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Path under which a proxy shows the dashboard, as in `/ringmq`; empty: none.
    pub base_path: String,
    /// Names of hosts under which the dashboard is reached, besides `localhost`.
    pub hosts: Vec<String>,
    /// A group is late when its oldest message has waited longer than this.
    pub late_after: Duration,
    /// Whether pages can change the cluster.
    pub writable: bool,
    /// Visitors who open no page for this long have to sign in again.
    pub idle: Duration,
    /// Most visitors who are signed in. For one more, the one is signed out who opened no page for
    /// longest.
    pub sessions_max: usize,
    /// What a search for messages may cost.
    pub limits: SearchLimits,
    /// How the commands begin that pages show, as in `ringmq --namesrv 10.0.0.1:9876`.
    pub command: String,
}

/// Name and password of a user.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// The name.
    pub name: String,
    /// The password.
    pub password: String,
    /// A file with the password in its first line. It is read again when the cluster refuses the
    /// password.
    pub file: Option<PathBuf>,
}

impl Login {
    /// The same user with the password as it is now. A file that cannot be read changes nothing.
    pub(crate) fn renewed(&self) -> Login {
        let password = self.file.as_deref().and_then(|file| password_in(file).ok());
        // An empty file is about to be written.
        let password = password.filter(|password| !password.is_empty());
        let password = password.unwrap_or_else(|| self.password.clone());
        Login { password, ..self.clone() }
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({}, ..)", self.name)
    }
}

impl Default for Config {
    fn default() -> Config {
        Config {
            namesrv: "127.0.0.1:9876".to_owned(),
            cluster_name: None,
            tls: None,
            login: None,
            listen: ([127, 0, 0, 1], 8082).into(),
            insecure: false,
            certificate: None,
            base_path: String::new(),
            hosts: Vec::new(),
            late_after: Duration::from_secs(60),
            writable: false,
            idle: Duration::from_secs(30 * 60),
            sessions_max: 100,
            limits: SearchLimits::default(),
            command: "ringmq".to_owned(),
        }
    }
}

/// What all requests share.
pub(crate) struct App {
    pub(crate) config: Config,
    /// What visitors see who have not signed in.
    pub(crate) watch: Arc<Watch>,
    pub(crate) sessions: Sessions,
    /// Name of the cookie with the session. Browsers send cookies to all ports of a host, so each
    /// dashboard has its own.
    pub(crate) cookie: String,
    /// Is in the forms of visitors without a session.
    pub(crate) token: Arc<str>,
    pub(crate) undos: Undos,
}

/// A dashboard that runs. It stops when this is dropped.
#[derive(Debug)]
pub struct Running {
    address: SocketAddr,
    is_encrypted: bool,
    tasks: JoinSet<()>,
}

impl Running {
    /// Where it listens.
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
pub fn start(mut config: Config) -> BoxFuture<'static, anyhow::Result<Running>> {
    Box::pin(async move {
        let listen = config.listen;
        ensure!(
            listen.ip().is_loopback() || config.insecure || config.certificate.is_some(),
            "anyone on the network could read messages and passwords in transit to {listen}: listen \
         on 127.0.0.1, name a certificate with --https-cert and --https-key, or add --insecure if \
         the network is trusted"
        );
        ensure!(!config.late_after.is_zero(), "--late-after must be greater than 0");
        ensure!(!config.idle.is_zero(), "--idle must be greater than 0");
        ensure!(config.sessions_max > 0, "--sessions must be at least 1");
        config.limits.check()?;
        config.base_path = match config.base_path.trim_matches('/') {
            "" => String::new(),
            path => format!("/{path}"),
        };
        let tls = match config.certificate.clone() {
            Some((cert, key)) => {
                let files = TlsFiles { cert: Some(cert), key: Some(key), ..TlsFiles::default() };
                tls::Tls::load_for_browsers(files).context("cannot serve HTTPS")?
            }
            None => None,
        };
        let listener = TcpListener::bind(listen).await.with_context(|| {
            format!("cannot serve the dashboard on {listen}: choose another port, or 0 for any")
        })?;
        let address = listener.local_addr()?;
        let idle = config.idle;
        let app = Arc::new(App {
            watch: Arc::new(Watch::new(config.login.clone(), None)),
            config,
            sessions: Sessions::new(),
            cookie: format!("ringmq-session-{}", address.port()),
            token: secret().into(),
            undos: Undos::default(),
        });
        let mut tasks = JoinSet::new();
        let watching = Arc::clone(&app);
        tasks.spawn(async move { watching.watch.run(&watching.config).await });
        let sweeping = Arc::clone(&app);
        tasks.spawn(async move { sweeping.sessions.sweep(idle).await });
        if let Some(tls) = tls.clone() {
            tasks.spawn(async move { tls.follow().await });
        }
        let is_encrypted = tls.is_some();
        let router = Router::new().fallback(serve).with_state(app);
        tasks.spawn(async move {
            if let Err(error) = axum::serve(Bounded::new(listener, tls), router).await {
                tracing::error!(%error, "the dashboard is no longer served");
            }
        });
        Ok(Running { address, is_encrypted, tasks })
    })
}

async fn serve(State(app): State<Arc<App>>, request: Request) -> Response {
    let takes_gzip = request
        .headers()
        .get_all(ACCEPT_ENCODING)
        .iter()
        .any(|encodings| encodings.to_str().is_ok_and(|encodings| encodings.contains("gzip")));
    let mut response = answer(&app, request, takes_gzip).await;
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

async fn answer(app: &App, request: Request, takes_gzip: bool) -> Response {
    let (parts, body) = request.into_parts();
    let is_post = parts.method == Method::POST;
    let read_only = || {
        let text = "this dashboard is read-only: use GET, or start it with --writable\n";
        (StatusCode::METHOD_NOT_ALLOWED, text).into_response()
    };
    if !is_post && ![Method::GET, Method::HEAD].contains(&parts.method) {
        return read_only();
    }
    let ask = Ask::read(&parts.uri, &parts.headers, &app.config.base_path);
    let path: Vec<&str> = ask.path.iter().map(String::as_str).collect();
    if let (false, ["assets", name]) = (is_post, path.as_slice()) {
        return assets::serve(name, takes_gzip);
    }
    let visitor = access::visitor(&parts.headers, app).await;
    let (visitor, shown) = match (visitor, path.as_slice()) {
        (Err(Refusal::Denied(trouble)), _) => (None, Err(trouble)),
        (visitor, ["sign-in"]) => {
            let has_session = visitor.is_ok_and(|visitor| !visitor.can_sign_in);
            let shown = match (has_session, is_post) {
                (true, _) => Ok(Shown::Redirect(ask.root.clone())),
                (false, false) => Ok(sign_in::page(app, &ask, "", "")),
                (false, true) => match Form::read(body).await {
                    Ok(form) => Ok(sign_in::take(app, &ask, &parts.headers, &form).await),
                    Err(trouble) => Err(trouble),
                },
            };
            (None, shown)
        }
        (Err(Refusal::SignIn), _) => (None, Ok(sign_in::redirect(&ask))),
        (Ok(visitor), ["sign-out"]) if is_post => {
            let shown = match Form::read(body).await.and_then(|form| visitor.check(&form)) {
                Ok(()) => Ok(sign_in::out(app, &ask, &parts.headers)),
                Err(trouble) => Err(trouble),
            };
            (Some(visitor), shown)
        }
        (Ok(visitor), _) if is_post && !visitor.may_change => {
            // Somebody may change things after signing in.
            if !(app.config.writable && visitor.can_sign_in) {
                return read_only();
            }
            (None, Ok(sign_in::redirect(&ask)))
        }
        (Ok(visitor), _) if is_post => {
            let shown = take(app, &ask, &visitor, body).await;
            (Some(visitor), shown)
        }
        (Ok(visitor), _) => {
            let shown = pages::show(app, &ask, &visitor).await;
            (Some(visitor), shown)
        }
    };
    match shown {
        Ok(Shown::Page(html)) => page(StatusCode::OK, html, takes_gzip),
        Ok(Shown::Refused(status, html)) => page(status, html, takes_gzip),
        Ok(Shown::Redirect(to)) => (StatusCode::SEE_OTHER, [(LOCATION, to)]).into_response(),
        Ok(Shown::Cookie { to, cookie }) => {
            (StatusCode::SEE_OTHER, [(LOCATION, to), (SET_COOKIE, cookie)]).into_response()
        }
        Ok(Shown::File { name, kind, body }) => {
            let headers = [
                (CONTENT_TYPE, kind.to_owned()),
                (CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
                (CACHE_CONTROL, "no-store".to_owned()),
            ];
            (headers, body).into_response()
        }
        Err(trouble) => {
            let status = trouble.status;
            page(status, pages::trouble(app, &ask, visitor.as_ref(), trouble).await, takes_gzip)
        }
    }
}

/// Makes a change, if the form comes from a page of this dashboard.
async fn take(app: &App, ask: &Ask, visitor: &Visitor, body: Body) -> pages::Result<Shown> {
    let form = Form::read(body).await?;
    visitor.check(&form)?;
    let context = pages::context(app, ask, visitor).await?;
    let shown = changes::take(&context, &form).await;
    // Whatever came of it, the next page shows how things are now.
    visitor.watch.look_now();
    shown
}

/// Shorter pages are sent as they are.
const COMPRESSED_FROM: usize = 1024;

fn page(status: StatusCode, html: String, takes_gzip: bool) -> Response {
    // Messages do not stay in the browser's storage.
    let headers = [(CONTENT_TYPE, "text/html; charset=utf-8"), (CACHE_CONTROL, "no-store")];
    if takes_gzip && html.len() >= COMPRESSED_FROM {
        let compressed = assets::compress(html.as_bytes(), Compression::fast());
        (status, headers, [(CONTENT_ENCODING, "gzip")], compressed).into_response()
    } else {
        (status, headers, html).into_response()
    }
}

impl From<ringmq::Error> for Trouble {
    fn from(error: ringmq::Error) -> Trouble {
        use ringmq::ErrorKind as K;
        let text = error.to_string();
        match error.kind() {
            K::NotFound => Trouble::missing(text, "It may have been deleted, or have expired."),
            K::Invalid | K::Exists | K::BadFilter | K::OutOfRange => {
                Trouble::new(StatusCode::BAD_REQUEST, text, "Check what you typed.")
            }
            K::Denied => refusal::trouble(&text),
            _ => Trouble::away(text, "The page works again when the brokers do."),
        }
    }
}

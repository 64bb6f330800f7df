//! The dashboard's pages, one per module. `layout.html` is their common layout.

pub(crate) mod access;
mod attention;
mod body;
mod brokers;
mod browse;
mod browser;
mod dead_letters;
mod delayed;
mod find;
mod functions;
mod group;
pub(crate) mod groups;
mod message;
pub(crate) mod messages;
mod moves;
mod overview;
mod pager;
pub(crate) mod records;
mod search;
mod topic;
mod topics;
pub(crate) mod transaction;

use crate::access::DashboardUser;
use crate::assets::VERSION;
use crate::cause::LagCause;
use crate::changes;
use crate::cluster::{ClusterPollResult, ClusterSnapshot, ViewPermissions};
use crate::form::SubmittedForm;
use crate::request::{PageRequest, THEME_COOKIE, Theme};
use crate::rich_text::RichText;
use crate::server::DashboardState;
use crate::text;
use askama::Template;
use axum::body::Body;
use axum::http::StatusCode;
use ringmq::{Admin, Client, Queue};
use std::sync::Arc;

pub(crate) use pager::Pager;

/// The response of a page handler.
pub(crate) enum PageResponse {
    Page(String),
    /// A page that explains why the request was rejected.
    Rejected(StatusCode, String),
    Redirect(String),
    /// Sets a cookie, and redirects to another page.
    RedirectWithCookie {
        to: String,
        cookie: String,
    },
    Download {
        name: String,
        content_type: &'static str,
        body: Body,
    },
}

/// Why a page cannot be shown: what failed, and what to try.
#[derive(Debug)]
pub(crate) struct PageError {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    pub(crate) advice: String,
}

pub(crate) type Result<T> = std::result::Result<T, PageError>;

impl PageError {
    pub(crate) fn new(
        status: StatusCode,
        title: impl Into<String>,
        advice: impl Into<String>,
    ) -> PageError {
        PageError { status, title: title.into(), advice: advice.into() }
    }

    pub(crate) fn not_found(title: impl Into<String>, advice: impl Into<String>) -> PageError {
        PageError::new(StatusCode::NOT_FOUND, title, advice)
    }

    pub(crate) fn forbidden(title: impl Into<String>, advice: impl Into<String>) -> PageError {
        PageError::new(StatusCode::FORBIDDEN, title, advice)
    }

    pub(crate) fn unavailable(title: impl Into<String>, advice: impl Into<String>) -> PageError {
        PageError::new(StatusCode::SERVICE_UNAVAILABLE, title, advice)
    }
}

/// Values for the layout that all pages share: title, navigation and cluster status.
pub(crate) struct PageLayout {
    pub(crate) root: String,
    pub(crate) here: String,
    pub(crate) version: &'static str,
    pub(crate) title: String,
    pub(crate) cluster: String,
    pub(crate) nav_links: Vec<NavLink>,
    /// Time of the last cluster snapshot.
    pub(crate) at: String,
    /// Since when the cluster has been unreachable. Empty if it responds.
    pub(crate) unreachable_since: String,
    /// Warning that names the offline brokers. Empty if there are none.
    pub(crate) missing: String,
    /// The CLI command equivalent to the page.
    pub(crate) command: String,
    /// Each theme, and whether it is chosen.
    pub(crate) themes: Vec<(&'static str, bool)>,
    /// The selected theme. `None` follows the system's.
    pub(crate) theme: Option<&'static str>,
    /// Name of the signed-in user.
    pub(crate) user: Option<String>,
    pub(crate) can_sign_in: bool,
    pub(crate) may_change: bool,
    /// CSRF token, required in each form that changes something.
    pub(crate) token: String,
    pub(crate) has_charts: bool,
    /// Whether the browser refreshes the page's values periodically.
    pub(crate) is_live: bool,
}

/// A link in the sidebar.
pub(crate) struct NavLink {
    pub(crate) name: &'static str,
    pub(crate) link: &'static str,
    pub(crate) is_here: bool,
    pub(crate) count: String,
    pub(crate) is_lagging: bool,
    /// Whether the link ends a section of the sidebar.
    pub(crate) ends_section: bool,
}

const NAV_LINKS: [(&str, &str); 12] = [
    ("Overview", ""),
    ("Groups", "groups"),
    ("Topics", "topics"),
    ("Messages", "messages"),
    ("Dead letters", "dead-letters"),
    ("Brokers", "brokers"),
    ("Moves", "moves"),
    ("Delayed", "delayed"),
    ("Transactions", "transactions"),
    ("Functions", "functions"),
    ("Clients", "clients"),
    ("Access", "access"),
];
/// Number of links in the sidebar's first section. The others are for operators.
const PRIMARY_NAV_LINKS: usize = 5;

/// Whether the user may read a page.
fn may_view(link: &str, permissions: ViewPermissions) -> bool {
    match link {
        "brokers" | "moves" => permissions.brokers,
        "delayed" => permissions.delayed,
        "transactions" => permissions.transactions,
        "clients" => permissions.clients,
        "access" => permissions.users,
        _ => true,
    }
}

/// A list of labelled values on a page.
#[derive(Template)]
#[template(path = "property-list.html")]
struct PropertyList(Vec<(&'static str, String)>);

/// The inputs of a page handler: the request, its user, and the cluster snapshot.
pub(crate) struct PageContext<'a> {
    pub(crate) app: &'a DashboardState,
    pub(crate) request: &'a PageRequest,
    pub(crate) viewer: &'a DashboardUser,
    /// The submitted form, if the request makes a change.
    pub(crate) form: Option<&'a SubmittedForm>,
    pub(crate) cluster: Arc<ClusterSnapshot>,
    polled: ClusterPollResult,
}

impl PageContext<'_> {
    /// Builds the layout of a page. `command` has the arguments of the equivalent CLI command.
    pub(crate) fn layout(&self, title: &str, command: &str) -> PageLayout {
        build_layout(self.app, self.request, Some(self.viewer), &self.polled, title, command)
    }

    /// An admin client with the dashboard user's permissions.
    pub(crate) fn admin(&self) -> Result<Admin> {
        self.client().map(|client| client.admin())
    }

    /// The client that is connected as the dashboard user.
    pub(crate) fn client(&self) -> Result<Client> {
        self.viewer.poller.client().ok_or_else(|| unreachable_error(&self.polled))
    }

    /// A relative link to the page `section/name`.
    pub(crate) fn link(&self, section: &str, name: &str) -> String {
        format!("{}{section}/{}", self.request.root, text::url_encode(name))
    }

    /// A link to the message at this queue offset.
    pub(crate) fn offset_link(&self, queue: &Queue, offset: u64) -> String {
        let Queue { topic, broker, id, .. } = queue;
        let query = text::url_encode(&format!("{topic} {broker}/{id}@{offset}"));
        format!("{}messages?q={query}&open=1", self.request.root)
    }

    /// Text and URL of the link to the remedy for a lagging group, if the user may apply it.
    pub(crate) fn remedy(&self, cause: Option<&LagCause>) -> Option<(&'static str, String)> {
        let remedy = cause?.remedy.as_ref()?;
        let is_allowed = !remedy.needs_write_access || self.viewer.may_change;
        is_allowed.then(|| (remedy.text, format!("{}{}", self.request.root, remedy.path)))
    }

    /// A link to a message, by its stored id.
    pub(crate) fn message_link(&self, id: &str) -> String {
        format!("{}message?id={}", self.request.root, text::url_encode(id))
    }
}

fn build_layout(
    app: &DashboardState,
    request: &PageRequest,
    viewer: Option<&DashboardUser>,
    polled: &ClusterPollResult,
    title: &str,
    command: &str,
) -> PageLayout {
    let empty = ClusterSnapshot::default();
    let cluster = polled.snapshot.as_deref().unwrap_or(&empty);
    let here = request.path.first().map_or("", String::as_str);
    let here = if here == "message" { "messages" } else { here };
    let lagging = cluster.lagging_groups().count();
    let user = viewer.and_then(|viewer| viewer.user.clone());
    // The command asks for the password.
    let user_flag = user.as_ref().map_or_else(String::new, |user| format!(" --user {user}"));
    let nav_links = NAV_LINKS.into_iter().enumerate();
    let nav_links = nav_links.filter(|(_, (_, link))| may_view(link, cluster.may_view));
    let nav_link = |(at, (name, link)): (usize, (&'static str, &'static str))| NavLink {
        name,
        link,
        is_here: here == link,
        count: match link {
            "groups" if lagging > 0 => format!("{lagging} lagging"),
            "dead-letters" if cluster.dead_letters > 0 => text::format_count(cluster.dead_letters),
            _ => String::new(),
        },
        is_lagging: link == "groups",
        ends_section: at + 1 == PRIMARY_NAV_LINKS,
    };
    PageLayout {
        root: request.root.clone(),
        here: text::url_encode(&request.here),
        version: VERSION,
        title: title.to_owned(),
        cluster: cluster.cluster.clone(),
        nav_links: nav_links.map(nav_link).collect(),
        at: cluster.at.map(text::time).unwrap_or_default(),
        unreachable_since: polled
            .namesrv_outage
            .as_ref()
            .map(|(since, _)| text::time(*since))
            .unwrap_or_default(),
        missing: offline_warning(cluster),
        command: format!("{}{user_flag} {command}", app.config.command),
        themes: [Theme::System, Theme::Light, Theme::Dark]
            .map(|theme| (theme.name(), theme == request.theme))
            .to_vec(),
        theme: request.theme.attribute(),
        user,
        can_sign_in: viewer.is_some_and(|viewer| viewer.can_sign_in),
        may_change: viewer.is_some_and(|viewer| viewer.may_change),
        token: viewer.map(|viewer| viewer.token.to_string()).unwrap_or_default(),
        has_charts: false,
        is_live: true,
    }
}

fn offline_warning(cluster: &ClusterSnapshot) -> String {
    let names: Vec<String> = cluster.offline_masters().into_iter().map(|(name, _)| name).collect();
    if names.is_empty() {
        return String::new();
    }
    format!(
        "Offline or not responding: {}. Groups, topics, lag and messages there are missing from this \
         page, or out of date.",
        names.join(", ")
    )
}

impl PageLayout {
    /// Turns off the periodic refresh of the page.
    pub(crate) fn without_refresh(mut self) -> PageLayout {
        self.is_live = false;
        self
    }

    pub(crate) fn with_charts(mut self) -> PageLayout {
        self.has_charts = true;
        self
    }
}

fn unreachable_error(polled: &ClusterPollResult) -> PageError {
    let (title, advice) = match &polled.namesrv_outage {
        Some((since, error)) => (
            format!("No name server has responded since {}", text::time(*since)),
            format!("{error}. This page works as soon as one responds."),
        ),
        None => (
            "The cluster has not responded yet".to_owned(),
            "This page works as soon as it does.".to_owned(),
        ),
    };
    PageError::unavailable(title, advice)
}

/// Builds the context for a page handler. Fails while there is no cluster snapshot.
pub(crate) async fn build_page_context<'a>(
    app: &'a DashboardState,
    request: &'a PageRequest,
    viewer: &'a DashboardUser,
    form: Option<&'a SubmittedForm>,
) -> Result<PageContext<'a>> {
    let polled = viewer.poller.last_result().await;
    let Some(cluster) = polled.snapshot.clone() else { return Err(unreachable_error(&polled)) };
    Ok(PageContext { app, request, viewer, form, cluster, polled })
}

/// Returns the page for a path.
pub(crate) async fn route_page(
    app: &DashboardState,
    request: &PageRequest,
    viewer: &DashboardUser,
) -> Result<PageResponse> {
    let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
    if path == ["theme"] {
        return Ok(set_theme(request));
    }
    let context = build_page_context(app, request, viewer, None).await?;
    match path.as_slice() {
        [""] => overview::show(&context),
        ["groups"] => groups::show(&context),
        ["groups", name] => group::show(&context, name).await,
        ["topics"] => topics::show(&context),
        ["topics", name] => topic::show(&context, name).await,
        ["messages"] => messages::show(&context).await,
        ["message"] => message::show(&context).await,
        ["message", "body"] => message::download(&context).await,
        ["dead-letters"] => dead_letters::show(&context).await,
        ["dead-letters", "export"] => dead_letters::export(&context).await,
        ["brokers"] => brokers::show(&context),
        ["delayed"] => delayed::show_delayed_messages(&context).await,
        ["moves"] => moves::show(&context).await,
        ["transactions"] => delayed::show_transactions(&context).await,
        ["transactions", "open"] => transaction::show(&context).await,
        ["clients"] => delayed::show_clients(&context).await,
        ["functions"] => functions::show(&context).await,
        ["access"] => access::show(&context).await,
        ["access", name] if !viewer.may_change => access::show_user(&context, name).await,
        ["find"] => find::show(&context).await,
        _ => changes::route_change(&context).await,
    }
}

pub(crate) use delayed::table_subpage as listed;

pub(crate) fn page_not_found() -> PageError {
    PageError::not_found("There is no such page", "Choose a page from the sidebar.")
}

/// Builds a redirect target within this dashboard. A path with a host or scheme yields the root.
pub(crate) fn safe_redirect_url(root: &str, path: &str) -> String {
    let is_local = !path.starts_with('/') && !path.contains([':', '\\', '\r', '\n']);
    format!("{root}{}", if is_local { path } else { "" })
}

/// Sets the theme, and goes back to the page on which it was chosen.
fn set_theme(request: &PageRequest) -> PageResponse {
    let theme = Theme::from_name(request.param("set")).name();
    PageResponse::RedirectWithCookie {
        to: safe_redirect_url("./", request.param("back")),
        cookie: format!("{THEME_COOKIE}={theme}; Path=/; Max-Age=31536000; SameSite=Lax; HttpOnly"),
    }
}

#[derive(Template)]
#[template(path = "error.html")]
struct ErrorPage {
    f: PageLayout,
    title: RichText,
    advice: RichText,
}

/// The page that says why another page cannot be shown.
pub(crate) async fn render_error_page(
    app: &DashboardState,
    request: &PageRequest,
    viewer: Option<&DashboardUser>,
    error: PageError,
) -> String {
    // An unauthenticated user learns nothing about the cluster.
    let polled = match viewer {
        Some(viewer) => viewer.poller.last_result().await,
        None => ClusterPollResult::default(),
    };
    let title = RichText::from_error(&error.title, &request.here);
    let f = build_layout(app, request, viewer, &polled, &title.plain_text(), "cluster status");
    render(&ErrorPage { f, title, advice: RichText::from_error(&error.advice, &request.here) })
}

/// Renders a page. Templates write to memory, so they do not fail.
pub(crate) fn render(page: &impl Template) -> String {
    page.render().unwrap_or_else(|error| {
        tracing::error!(%error, "a page could not be written");
        String::new()
    })
}

pub(crate) fn page_response(page: &impl Template) -> Result<PageResponse> {
    Ok(PageResponse::Page(render(page)))
}

//! The pages. Each module has what one page shows; `frame.html` is around all of them.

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

use crate::access::Visitor;
use crate::ask::{Ask, THEME, Theme};
use crate::assets::VERSION;
use crate::cause::Cause;
use crate::changes;
use crate::cluster::{Seen, Sees, Snapshot};
use crate::prose::Prose;
use crate::server::App;
use crate::text;
use askama::Template;
use axum::body::Body;
use axum::http::StatusCode;
use ringmq::{Admin, Client, Queue};
use std::sync::Arc;

pub(crate) use pager::Pager;

/// An answer.
pub(crate) enum Shown {
    Page(String),
    /// A page that says why nothing was done.
    Refused(StatusCode, String),
    Redirect(String),
    /// Sets a cookie, and leads to another page.
    Cookie {
        to: String,
        cookie: String,
    },
    File {
        name: String,
        kind: &'static str,
        body: Body,
    },
}

/// Why a page cannot be shown: what failed, and what to try.
#[derive(Debug)]
pub(crate) struct Trouble {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    pub(crate) advice: String,
}

pub(crate) type Result<T> = std::result::Result<T, Trouble>;

impl Trouble {
    pub(crate) fn new(
        status: StatusCode,
        title: impl Into<String>,
        advice: impl Into<String>,
    ) -> Trouble {
        Trouble { status, title: title.into(), advice: advice.into() }
    }

    pub(crate) fn missing(title: impl Into<String>, advice: impl Into<String>) -> Trouble {
        Trouble::new(StatusCode::NOT_FOUND, title, advice)
    }

    pub(crate) fn denied(title: impl Into<String>, advice: impl Into<String>) -> Trouble {
        Trouble::new(StatusCode::FORBIDDEN, title, advice)
    }

    pub(crate) fn away(title: impl Into<String>, advice: impl Into<String>) -> Trouble {
        Trouble::new(StatusCode::SERVICE_UNAVAILABLE, title, advice)
    }
}

/// What is around each page.
pub(crate) struct Frame {
    pub(crate) root: String,
    pub(crate) here: String,
    pub(crate) version: &'static str,
    pub(crate) title: String,
    pub(crate) cluster: String,
    pub(crate) places: Vec<Place>,
    /// When the cluster was last seen.
    pub(crate) at: String,
    /// Since when it has not answered.
    pub(crate) lost: String,
    /// Says which brokers the page knows nothing current of. Empty: none.
    pub(crate) missing: String,
    /// The command that prints the same.
    pub(crate) command: String,
    /// Each theme, and whether it is chosen.
    pub(crate) themes: Vec<(&'static str, bool)>,
    /// `None`: the system's.
    pub(crate) theme: Option<&'static str>,
    /// The user as whom the visitor signed in.
    pub(crate) user: Option<String>,
    pub(crate) can_sign_in: bool,
    pub(crate) may_change: bool,
    /// Must be in each form that changes something.
    pub(crate) token: String,
    pub(crate) has_charts: bool,
    /// Values on the page are asked for again and again.
    pub(crate) is_live: bool,
}

/// A link of the navigation.
pub(crate) struct Place {
    pub(crate) name: &'static str,
    pub(crate) link: &'static str,
    pub(crate) is_here: bool,
    pub(crate) count: String,
    pub(crate) is_late: bool,
    /// A gap follows.
    pub(crate) ends: bool,
}

const PLACES: [(&str, &str); 12] = [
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
/// The first places answer questions, the others are for operators.
const FIRST_PLACES: usize = 5;

/// Whether the visitor may read a page.
fn is_open(link: &str, sees: Sees) -> bool {
    match link {
        "brokers" | "moves" => sees.brokers,
        "delayed" => sees.delayed,
        "transactions" => sees.transactions,
        "clients" => sees.clients,
        "access" => sees.users,
        _ => true,
    }
}

/// Names and values.
#[derive(Template)]
#[template(path = "facts.html")]
struct Facts(Vec<(&'static str, String)>);

/// What a page is made from.
pub(crate) struct Context<'a> {
    pub(crate) app: &'a App,
    pub(crate) ask: &'a Ask,
    pub(crate) visitor: &'a Visitor,
    pub(crate) cluster: Arc<Snapshot>,
    seen: Seen,
}

impl Context<'_> {
    /// The frame of a page. `command` follows the name of the program.
    pub(crate) fn frame(&self, title: &str, command: &str) -> Frame {
        frame(self.app, self.ask, Some(self.visitor), &self.seen, title, command)
    }

    /// For requests about single things, as the visitor.
    pub(crate) fn admin(&self) -> Result<Admin> {
        self.client().map(|client| client.admin())
    }

    /// The visitor's client.
    pub(crate) fn client(&self) -> Result<Client> {
        self.visitor.watch.client().ok_or_else(|| lost(&self.seen))
    }

    /// A link from this page to another one.
    pub(crate) fn link(&self, place: &str, name: &str) -> String {
        format!("{}{place}/{}", self.ask.root, text::encoded(name))
    }

    /// A link to the message at this place.
    pub(crate) fn place(&self, queue: &Queue, offset: u64) -> String {
        let Queue { topic, broker, id, .. } = queue;
        let query = text::encoded(&format!("{topic} {broker}/{id}@{offset}"));
        format!("{}messages?q={query}&open=1", self.ask.root)
    }

    /// What helps a late group: the text of a link, and where it leads.
    pub(crate) fn step(&self, cause: Option<&Cause>) -> Option<(&'static str, String)> {
        let step = cause?.step.as_ref()?;
        let is_open = !step.changes || self.visitor.may_change;
        is_open.then(|| (step.text, format!("{}{}", self.ask.root, step.place)))
    }

    /// A link to a message, by its stored id.
    pub(crate) fn message(&self, id: &str) -> String {
        format!("{}message?id={}", self.ask.root, text::encoded(id))
    }
}

fn frame(
    app: &App,
    ask: &Ask,
    visitor: Option<&Visitor>,
    seen: &Seen,
    title: &str,
    command: &str,
) -> Frame {
    let nothing = Snapshot::default();
    let cluster = seen.snapshot.as_deref().unwrap_or(&nothing);
    let here = ask.path.first().map_or("", String::as_str);
    let here = if here == "message" { "messages" } else { here };
    let late = cluster.late().count();
    let user = visitor.and_then(|visitor| visitor.user.clone());
    // The command asks for the password.
    let named = user.as_ref().map_or_else(String::new, |user| format!(" --user {user}"));
    let places = PLACES.into_iter().enumerate();
    let places = places.filter(|(_, (_, link))| is_open(link, cluster.sees));
    let place = |(at, (name, link)): (usize, (&'static str, &'static str))| Place {
        name,
        link,
        is_here: here == link,
        count: match link {
            "groups" if late > 0 => format!("{late} lagging"),
            "dead-letters" if cluster.dead_letters > 0 => text::count(cluster.dead_letters),
            _ => String::new(),
        },
        is_late: link == "groups",
        ends: at + 1 == FIRST_PLACES,
    };
    Frame {
        root: ask.root.clone(),
        here: text::encoded(&ask.here),
        version: VERSION,
        title: title.to_owned(),
        cluster: cluster.cluster.clone(),
        places: places.map(place).collect(),
        at: cluster.at.map(text::time).unwrap_or_default(),
        lost: seen.lost.as_ref().map(|(since, _)| text::time(*since)).unwrap_or_default(),
        missing: missing(cluster),
        command: format!("{}{named} {command}", app.config.command),
        themes: [Theme::System, Theme::Light, Theme::Dark]
            .map(|theme| (theme.name(), theme == ask.theme))
            .to_vec(),
        theme: ask.theme.attribute(),
        user,
        can_sign_in: visitor.is_some_and(|visitor| visitor.can_sign_in),
        may_change: visitor.is_some_and(|visitor| visitor.may_change),
        token: visitor.map(|visitor| visitor.token.to_string()).unwrap_or_default(),
        has_charts: false,
        is_live: true,
    }
}

fn missing(cluster: &Snapshot) -> String {
    let names: Vec<String> = cluster.away().into_iter().map(|(name, _)| name).collect();
    if names.is_empty() {
        return String::new();
    }
    format!(
        "Offline or not responding: {}. Groups, topics, lag and messages there are missing from this \
         page, or out of date.",
        names.join(", ")
    )
}

impl Frame {
    /// For a page whose values stay.
    pub(crate) fn still(mut self) -> Frame {
        self.is_live = false;
        self
    }

    pub(crate) fn with_charts(mut self) -> Frame {
        self.has_charts = true;
        self
    }
}

fn lost(seen: &Seen) -> Trouble {
    let (title, advice) = match &seen.lost {
        Some((since, error)) => (
            format!("No name server has responded since {}", text::time(*since)),
            format!("{error}. This page works as soon as one responds."),
        ),
        None => (
            "The cluster has not responded yet".to_owned(),
            "This page works as soon as it does.".to_owned(),
        ),
    };
    Trouble::away(title, advice)
}

/// What pages are made from. Fails while nothing is known of the cluster.
pub(crate) async fn context<'a>(
    app: &'a App,
    ask: &'a Ask,
    visitor: &'a Visitor,
) -> Result<Context<'a>> {
    let seen = visitor.watch.seen().await;
    let Some(cluster) = seen.snapshot.clone() else { return Err(lost(&seen)) };
    Ok(Context { app, ask, visitor, cluster, seen })
}

/// Returns the page for a path.
pub(crate) async fn show(app: &App, ask: &Ask, visitor: &Visitor) -> Result<Shown> {
    let path: Vec<&str> = ask.path.iter().map(String::as_str).collect();
    if path == ["theme"] {
        return Ok(theme(ask));
    }
    let context = context(app, ask, visitor).await?;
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
        ["delayed"] => delayed::messages(&context).await,
        ["moves"] => moves::show(&context).await,
        ["transactions"] => delayed::transactions(&context).await,
        ["transactions", "open"] => transaction::show(&context).await,
        ["clients"] => delayed::clients(&context).await,
        ["functions"] => functions::show(&context).await,
        ["access"] => access::show(&context).await,
        ["access", name] if !visitor.may_change => access::user(&context, name).await,
        ["find"] => find::show(&context).await,
        _ => changes::show(&context).await,
    }
}

pub(crate) use delayed::listed_page as listed;

pub(crate) fn no_page() -> Trouble {
    Trouble::missing("There is no such page", "Choose a page from the sidebar.")
}

/// Leads to a page of this dashboard, and nowhere else: no host, no scheme.
pub(crate) fn own_page(root: &str, path: &str) -> String {
    let is_own = !path.starts_with('/') && !path.contains([':', '\\', '\r', '\n']);
    format!("{root}{}", if is_own { path } else { "" })
}

/// Sets the theme, and goes back to the page on which it was chosen.
fn theme(ask: &Ask) -> Shown {
    let theme = Theme::of(ask.get("set")).name();
    Shown::Cookie {
        to: own_page("./", ask.get("back")),
        cookie: format!("{THEME}={theme}; Path=/; Max-Age=31536000; SameSite=Lax; HttpOnly"),
    }
}

#[derive(Template)]
#[template(path = "trouble.html")]
struct TroublePage {
    f: Frame,
    title: Prose,
    advice: Prose,
}

/// The page that says why another page cannot be shown.
pub(crate) async fn trouble(
    app: &App,
    ask: &Ask,
    visitor: Option<&Visitor>,
    trouble: Trouble,
) -> String {
    // Somebody unknown learns nothing about the cluster.
    let seen = match visitor {
        Some(visitor) => visitor.watch.seen().await,
        None => Seen::default(),
    };
    let title = Prose::error(&trouble.title, &ask.here);
    let f = frame(app, ask, visitor, &seen, &title.plain(), "cluster status");
    render(&TroublePage { f, title, advice: Prose::error(&trouble.advice, &ask.here) })
}

/// Writes a page. Templates write to memory, so they do not fail.
pub(crate) fn render(page: &impl Template) -> String {
    page.render().unwrap_or_else(|error| {
        tracing::error!(%error, "a page could not be written");
        String::new()
    })
}

pub(crate) fn shown(page: &impl Template) -> Result<Shown> {
    Ok(Shown::Page(render(page)))
}

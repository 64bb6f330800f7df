//! Where a client finds its name servers: what the program says, or else what this host says.
//!
//! This module alone knows the order. The command line uses it, too.

use crate::error::{Error, ErrorKind, Result};
use ringmq_addresses::{Endpoint, Poll, is_address, is_url, split};
use ringmq_text::Text;
use std::env::{self, VarError};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Addresses of the name servers.
const NAMESRV_ADDR: &str = "NAMESRV_ADDR";
/// URL of a web server that answers with them.
const URL: &str = "RINGMQ_NAMESRV_URL";
/// How often it is asked.
const POLL: &str = "RINGMQ_NAMESRV_POLL";
/// The only setting in a client's file.
const KEY: &str = "namesrv";
/// Shortest time between two questions to an endpoint.
const POLL_MIN: Duration = Duration::from_millis(10);

/// The name servers that this host names for all clients.
///
/// ```no_run
/// # use ringmq::{Client, NameServers, Result};
/// # use std::time::Duration;
/// # async fn example() -> Result<Client> {
/// let servers = match NameServers::configured()? {
///     Some(found) => found.addresses,
///     None => "127.0.0.1:9876".to_owned(),
/// };
/// Client::builder(servers).request_timeout(Duration::from_secs(20)).connect().await
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NameServers {
    /// What [`Client::connect`](crate::Client::connect) takes: `host:port;host:port`, or an HTTP
    /// URL that returns such a list.
    pub addresses: String,
    /// Where this was found: a variable of the environment, or a file.
    pub source: String,
}

impl NameServers {
    /// Returns the first of these that is set:
    ///
    /// 1. the environment variable `NAMESRV_ADDR`;
    /// 2. `namesrv` in the file `ringmq/client.toml` of the user's configuration: in
    ///    `$XDG_CONFIG_HOME` or `~/.config`, on Windows in `%APPDATA%`;
    /// 3. the environment variable `RINGMQ_NAMESRV_URL`, with the URL of a web server that answers
    ///    with the addresses.
    pub fn configured() -> Result<Option<NameServers>> {
        if let Some(found) = variable(NAMESRV_ADDR)? {
            return Ok(Some(found));
        }
        if let Some(found) = file()? {
            return Ok(Some(found));
        }
        let url = variable(URL)?;
        match &url {
            Some(found) if !is_url(&found.addresses) => {
                let text = format!("{:?} is not a URL, such as http://host/path", found.addresses);
                Err(Error::new(ErrorKind::Invalid, "connect", text).on(URL))
            }
            _ => Ok(url),
        }
    }

    /// Like [`NameServers::configured`], for a program that needs them.
    pub(crate) fn required() -> Result<NameServers> {
        NameServers::configured()?.ok_or_else(|| {
            let file = path().map_or_else(String::new, |path| {
                format!(", write {KEY} = \"127.0.0.1:9876\" into {}", path.display())
            });
            let text = format!(
                "{NAMESRV_ADDR} is not set; set it to the name servers, as in \
                 127.0.0.1:9876{file}, or set {URL} to an HTTP URL that returns them"
            );
            Error::new(ErrorKind::Invalid, "connect", text)
        })
    }
}

/// Text from a variable of the environment. An empty one counts as not set.
fn variable(name: &str) -> Result<Option<NameServers>> {
    match env::var(name) {
        Ok(text) if text.trim().is_empty() => Ok(None),
        Ok(addresses) => Ok(Some(NameServers { addresses, source: name.to_owned() })),
        Err(VarError::NotPresent) => Ok(None),
        Err(cause) => {
            let error = Error::new(ErrorKind::Invalid, "connect", "its value is not text");
            Err(error.on(name).because(cause))
        }
    }
}

/// Place of the client's file.
fn path() -> Option<PathBuf> {
    let folder = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let configuration = if cfg!(windows) {
        folder("APPDATA")
    } else {
        folder("XDG_CONFIG_HOME").or_else(|| Some(env::home_dir()?.join(".config")))
    };
    Some(configuration?.join("ringmq").join("client.toml"))
}

fn file() -> Result<Option<NameServers>> {
    let Some(path) = path() else { return Ok(None) };
    let source = path.display().to_string();
    let text = match read_toml(&path) {
        Ok(text) => text,
        Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(cause) => {
            let error = Error::new(ErrorKind::Invalid, "read", cause.to_string());
            return Err(error.on(source).because(cause));
        }
    };
    let addresses = read_file(&text)
        .map_err(|reason| Error::new(ErrorKind::Invalid, "read", reason).on(source.as_str()))?;
    Ok(addresses.map(|addresses| NameServers { addresses, source }))
}

/// Reads a client's file. Its comments may have any encoding.
fn read_toml(path: &Path) -> std::io::Result<String> {
    Ok(Text::read(path)?.unless_it_affects(|text| text.parse::<toml::Table>().ok())?)
}

/// Returns the addresses in the text of a client's file, if it has some.
fn read_file(text: &str) -> Result<Option<String>, String> {
    let table: toml::Table =
        text.parse().map_err(|error| format!("it is not valid TOML: {error}"))?;
    if let Some(other) = table.keys().find(|key| *key != KEY) {
        return Err(format!("there is no setting {other:?}; a client's file has only {KEY:?}"));
    }
    let addresses = match table.get(KEY) {
        None => return Ok(None),
        Some(toml::Value::String(text)) => Some(text.clone()),
        Some(toml::Value::Array(items)) => {
            let texts: Option<Vec<&str>> = items.iter().map(toml::Value::as_str).collect();
            texts.map(|texts| texts.join(";"))
        }
        Some(_) => None,
    };
    let addresses = addresses.ok_or_else(|| {
        format!("{KEY} is text or a list of texts, as in {KEY} = [\"a:9876\", \"b:9876\"]")
    })?;
    if addresses.trim().is_empty() {
        return Err(format!("{KEY} names no server; remove the line, or write host:port"));
    }
    Ok(Some(addresses))
}

/// What the text for [`Client::connect`](crate::Client::connect) says.
pub(crate) enum Named {
    Addresses(Vec<Arc<str>>),
    Endpoint(Poll),
}

impl Named {
    /// Reads the text. An endpoint has `limit` for each answer, and is asked after each `every`.
    pub(crate) fn read(text: &str, limit: Duration, every: Option<Duration>) -> Result<Named> {
        let invalid = |text: &str| Error::new(ErrorKind::Invalid, "connect", text);
        if is_url(text) {
            let endpoint = Endpoint::new(text, limit).map_err(|reason| invalid(&reason))?;
            return Ok(Named::Endpoint(Poll::new(endpoint, interval(every)?)));
        }
        let servers: Vec<Arc<str>> = split(text).map(Arc::from).collect();
        if servers.is_empty() {
            let text =
                "no name server is given; pass host:port, separated by ; if there are several";
            return Err(invalid(text));
        }
        match servers.iter().find(|server| !is_address(server)) {
            Some(wrong) => {
                let text = "the address of a name server is host:port, as in 127.0.0.1:9876";
                Err(invalid(text).on(&**wrong))
            }
            None => Ok(Named::Addresses(servers)),
        }
    }
}

/// The time between two questions to an endpoint: what the program says, or the environment.
fn interval(every: Option<Duration>) -> Result<Duration> {
    let invalid = |text: String| Error::new(ErrorKind::Invalid, "connect", text).on(POLL);
    let every = match (every, variable(POLL)?) {
        (Some(every), _) => every,
        (None, Some(found)) => ringmq_units::duration(&found.addresses).map_err(invalid)?,
        (None, None) => Poll::EVERY,
    };
    if every < POLL_MIN {
        let text = format!("name servers are asked for every {every:?}; at least {POLL_MIN:?}");
        return Err(invalid(text));
    }
    Ok(every)
}

/// Returns the first answer of an endpoint that has addresses, or why there is none in time.
pub(crate) async fn first_answer(endpoint: &mut Poll, limit: Duration) -> Result<Vec<Arc<str>>> {
    match tokio::time::timeout(limit, endpoint.next()).await {
        Ok(found) => Ok(found.into_iter().map(Arc::from).collect()),
        Err(_) => {
            let reason = endpoint.failure().unwrap_or("it is not responding");
            let text = format!("no name servers are known after {limit:.1?}: {reason}");
            let error = Error::new(ErrorKind::Unreachable, "connect", text);
            Err(error.on(endpoint.endpoint().to_string()))
        }
    }
}

impl fmt::Display for NameServers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.addresses, self.source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clients_file_has_addresses_and_nothing_else() {
        for (text, addresses) in [
            ("# none\n", None),
            ("namesrv = \"a:1;b:2\"", Some("a:1;b:2")),
            ("namesrv = [\"a:1\", \"b:2\"]", Some("a:1;b:2")),
            ("namesrv = \"http://a/b\" # asked", Some("http://a/b")),
        ] {
            assert_eq!(read_file(text).unwrap().as_deref(), addresses, "{text}");
        }
        for (text, reason) in [
            ("namesrv", "not valid TOML"),
            ("port = 1", "no setting \"port\""),
            ("namesrv = \"\"", "names no server"),
            ("namesrv = []", "names no server"),
            ("namesrv = 1", "text or a list"),
            ("namesrv = [1]", "text or a list"),
        ] {
            let error = read_file(text).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn addresses_and_urls_are_told_apart() {
        let read = |text: &str, every| Named::read(text, Duration::from_secs(1), every);
        assert!(matches!(read("a:1; b:2", None), Ok(Named::Addresses(all)) if all.len() == 2));
        assert!(matches!(read("http://a/b?c;d", None), Ok(Named::Endpoint(_))));
        let is_refused = |text: &str, every, reason: &str| {
            let error = read(text, every).err().unwrap();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.to_string().contains(reason), "{error}");
        };
        is_refused(" ; ", None, "no name server is given");
        is_refused("a:1;b", None, "host:port");
        is_refused("https://a/b", None, "TLS");
        is_refused("http://a/b", Some(Duration::ZERO), "at least 10ms");
    }
}

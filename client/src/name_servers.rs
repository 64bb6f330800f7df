//! Where a client finds its name servers: in the application's arguments, or else in this host's
//! configuration.
//!
//! This module alone knows the order. The command line uses it, too.

use crate::error::{Error, ErrorKind, Result};
use ringmq_addresses::{DiscoveryEndpoint, EndpointPoller, is_address, is_url, split};
use std::env::{self, VarError};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Environment variable with the addresses of the name servers.
const NAMESRV_ADDR: &str = "NAMESRV_ADDR";
/// Environment variable with the URL of an HTTP endpoint that returns the name servers' addresses.
const URL_VARIABLE: &str = "RINGMQ_NAMESRV_URL";
/// Environment variable with the interval at which that HTTP endpoint is polled.
const POLL_VARIABLE: &str = "RINGMQ_NAMESRV_POLL";
/// The only setting in a client's file.
const CONFIG_KEY: &str = "namesrv";
/// Minimum interval between two polls of an endpoint.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The name servers configured on this host for all clients.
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
    /// Where this was found: an environment variable, or a file.
    pub source: String,
}

impl NameServers {
    /// Returns the first of these that is set:
    ///
    /// 1. the environment variable `NAMESRV_ADDR`;
    /// 2. `namesrv` in the file `ringmq/client.toml` of the user's configuration: in
    ///    `$XDG_CONFIG_HOME` or `~/.config`, on Windows in `%APPDATA%`;
    /// 3. the environment variable `RINGMQ_NAMESRV_URL`, with the URL of a web server that returns
    ///    the addresses.
    pub fn configured() -> Result<Option<NameServers>> {
        if let Some(found) = read_env(NAMESRV_ADDR)? {
            return Ok(Some(found));
        }
        if let Some(found) = read_config_file()? {
            return Ok(Some(found));
        }
        let url = read_env(URL_VARIABLE)?;
        match &url {
            Some(found) if !is_url(&found.addresses) => {
                let text = format!("{:?} is not a URL, such as http://host/path", found.addresses);
                Err(Error::new(ErrorKind::Invalid, "connect", text).on(URL_VARIABLE))
            }
            _ => Ok(url),
        }
    }

    /// Like [`NameServers::configured`], but fails if none are configured.
    pub(crate) fn required() -> Result<NameServers> {
        NameServers::configured()?.ok_or_else(|| {
            let file = config_path().map_or_else(String::new, |path| {
                format!(", write {CONFIG_KEY} = \"127.0.0.1:9876\" into {}", path.display())
            });
            let text = format!(
                "{NAMESRV_ADDR} is not set; set it to the name servers, as in \
                 127.0.0.1:9876{file}, or set {URL_VARIABLE} to an HTTP URL that returns them"
            );
            Error::new(ErrorKind::Invalid, "connect", text)
        })
    }
}

/// Reads an environment variable. An empty one counts as not set.
fn read_env(name: &str) -> Result<Option<NameServers>> {
    match env::var(name) {
        Ok(text) if text.trim().is_empty() => Ok(None),
        Ok(addresses) => Ok(Some(NameServers { addresses, source: name.to_owned() })),
        Err(VarError::NotPresent) => Ok(None),
        Err(cause) => {
            let error = Error::new(ErrorKind::Invalid, "connect", "its value is not text");
            Err(error.on(name).caused_by(cause))
        }
    }
}

/// Path of the client's configuration file.
fn config_path() -> Option<PathBuf> {
    let directory = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let configuration = if cfg!(windows) {
        directory("APPDATA")
    } else {
        directory("XDG_CONFIG_HOME").or_else(|| Some(env::home_dir()?.join(".config")))
    };
    Some(configuration?.join("ringmq").join("client.toml"))
}

fn read_config_file() -> Result<Option<NameServers>> {
    let Some(path) = config_path() else { return Ok(None) };
    let source = path.display().to_string();
    let text = match ringmq_text::read(&path) {
        Ok(text) => text,
        Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(cause) => {
            let error = Error::new(ErrorKind::Invalid, "read", cause.to_string());
            return Err(error.on(source).caused_by(cause));
        }
    };
    let addresses = parse_config(&text)
        .map_err(|reason| Error::new(ErrorKind::Invalid, "read", reason).on(source.as_str()))?;
    Ok(addresses.map(|addresses| NameServers { addresses, source }))
}

/// Returns the addresses in the text of a client's file, if it has some.
fn parse_config(text: &str) -> Result<Option<String>, String> {
    let table: toml::Table =
        text.parse().map_err(|error| format!("it is not valid TOML: {error}"))?;
    if let Some(other) = table.keys().find(|key| *key != CONFIG_KEY) {
        return Err(format!(
            "there is no setting {other:?}; a client's file has only {CONFIG_KEY:?}"
        ));
    }
    let addresses = match table.get(CONFIG_KEY) {
        None => return Ok(None),
        Some(toml::Value::String(text)) => Some(text.clone()),
        Some(toml::Value::Array(items)) => {
            let texts: Option<Vec<&str>> = items.iter().map(toml::Value::as_str).collect();
            texts.map(|texts| texts.join(";"))
        }
        Some(_) => None,
    };
    let addresses = addresses.ok_or_else(|| {
        format!(
            "{CONFIG_KEY} is text or a list of texts, as in {CONFIG_KEY} = [\"a:9876\", \"b:9876\"]"
        )
    })?;
    if addresses.trim().is_empty() {
        return Err(format!("{CONFIG_KEY} names no server; remove the line, or write host:port"));
    }
    ringmq_text::check_value(&addresses)?;
    Ok(Some(addresses))
}

/// The parsed argument of [`Client::connect`](crate::Client::connect): name server addresses, or an
/// HTTP endpoint that returns them.
pub(crate) enum NameServerSource {
    Addresses(Vec<Arc<str>>),
    Endpoint(EndpointPoller),
}

impl NameServerSource {
    /// Parses addresses or a URL. An endpoint is polled every `period`, with `timeout` for each
    /// response.
    pub(crate) fn parse(
        text: &str,
        timeout: Duration,
        period: Option<Duration>,
    ) -> Result<NameServerSource> {
        let invalid = |text: &str| Error::new(ErrorKind::Invalid, "connect", text);
        if is_url(text) {
            let endpoint =
                DiscoveryEndpoint::new(text, timeout).map_err(|reason| invalid(&reason))?;
            return Ok(NameServerSource::Endpoint(EndpointPoller::new(
                endpoint,
                poll_interval(period)?,
            )));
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
            None => Ok(NameServerSource::Addresses(servers)),
        }
    }
}

/// The interval at which an endpoint is polled: from the application, or else from the environment.
fn poll_interval(period: Option<Duration>) -> Result<Duration> {
    let invalid = |text: String| Error::new(ErrorKind::Invalid, "connect", text).on(POLL_VARIABLE);
    let period = match (period, read_env(POLL_VARIABLE)?) {
        (Some(period), _) => period,
        (None, Some(found)) => ringmq_units::parse_duration(&found.addresses).map_err(invalid)?,
        (None, None) => EndpointPoller::DEFAULT_INTERVAL,
    };
    if period < POLL_INTERVAL_MIN {
        let text =
            format!("name servers are asked for every {period:?}; at least {POLL_INTERVAL_MIN:?}");
        return Err(invalid(text));
    }
    Ok(period)
}

/// Polls an endpoint until it returns addresses. After the timeout, fails with the reason.
pub(crate) async fn first_addresses(
    endpoint: &mut EndpointPoller,
    timeout: Duration,
) -> Result<Vec<Arc<str>>> {
    match tokio::time::timeout(timeout, endpoint.next()).await {
        Ok(found) => Ok(found.into_iter().map(Arc::from).collect()),
        Err(_) => {
            let reason = endpoint.last_failure().unwrap_or("it is not responding");
            let text = format!("no name servers are known after {timeout:.1?}: {reason}");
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
            assert_eq!(parse_config(text).unwrap().as_deref(), addresses, "{text}");
        }
        for (text, reason) in [
            ("namesrv", "not valid TOML"),
            ("port = 1", "no setting \"port\""),
            ("namesrv = \"\"", "names no server"),
            ("namesrv = []", "names no server"),
            ("namesrv = 1", "text or a list"),
            ("namesrv = [1]", "text or a list"),
        ] {
            let error = parse_config(text).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn addresses_and_urls_are_told_apart() {
        let read =
            |text: &str, period| NameServerSource::parse(text, Duration::from_secs(1), period);
        assert!(
            matches!(read("a:1; b:2", None), Ok(NameServerSource::Addresses(all)) if all.len() == 2)
        );
        assert!(matches!(read("http://a/b?c;d", None), Ok(NameServerSource::Endpoint(_))));
        let assert_rejected = |text: &str, period, reason: &str| {
            let error = read(text, period).err().unwrap();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.to_string().contains(reason), "{error}");
        };
        assert_rejected(" ; ", None, "no name server is given");
        assert_rejected("a:1;b", None, "host:port");
        assert_rejected("https://a/b", None, "TLS");
        assert_rejected("http://a/b", Some(Duration::ZERO), "at least 10ms");
    }
}

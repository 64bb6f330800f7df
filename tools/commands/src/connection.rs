//! How a command connects to its cluster, and closes its client.

use std::time::Duration;

use ringmq::{Admin, Client, ErrorKind, NameServers, Tls};
use ringmq_args::GlobalOptions;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::age;
use tokio::time::Instant;

use crate::{password, trace};

/// Timeout for flushing pending messages and leaving groups.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Backoff between attempts to reach a cluster that has not started yet.
const CONNECT_BACKOFF: Duration = Duration::from_millis(50);
/// After this time, a command reports that it waits for a cluster.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// Grace period after the timeout, in which the client can return its own connection error.
const ERROR_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// Runs work that needs a tokio runtime. One thread is enough for a command.
pub fn block_on_command(
    work: impl Future<Output = Result<(), CommandError>>,
) -> Result<(), CommandError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CommandError::new(error.to_string(), "raise the limit of open files"))?;
    let result = runtime.block_on(work);
    // A read of stdin may still wait for a line, and must not delay the exit.
    runtime.shutdown_background();
    result
}

/// The name servers that a command uses.
pub struct NameServerTarget {
    /// Addresses, or the URL of a web server that returns them.
    pub addresses: String,
    /// The addresses as shown to the user, with their source unless a flag gave them.
    pub label: String,
}

/// The name server address if none is configured.
const NAMESRV_DEFAULT: &str = "127.0.0.1:9876";

/// Returns the name servers of the flag or the context, or else of the environment.
pub fn resolve_name_servers(global: &GlobalOptions) -> Result<NameServerTarget, CommandError> {
    let addresses = match &global.namesrv {
        Some(addresses) => addresses.clone(),
        None => match NameServers::configured()? {
            Some(found) => {
                return Ok(NameServerTarget {
                    label: found.to_string(),
                    addresses: found.addresses,
                });
            }
            None => NAMESRV_DEFAULT.to_owned(),
        },
    };
    let label = match &global.namesrv_context {
        Some(context) => format!("{addresses} (context {context})"),
        None => addresses.clone(),
    };
    Ok(NameServerTarget { addresses, label })
}

/// Returns the TLS configuration, if any. Flags take precedence over the environment.
pub fn resolve_tls(global: &GlobalOptions) -> Result<Option<Tls>, CommandError> {
    let GlobalOptions { tls_ca, tls_cert, tls_key, .. } = global.clone();
    match Tls::from_files(tls_ca, tls_cert, tls_key)? {
        None => Ok(Tls::from_env()?),
        from_flags => Ok(from_flags),
    }
}

/// Connects to the cluster. Waits for the name server and the first broker of one that is starting.
pub async fn connect(global: &GlobalOptions) -> Result<Client, CommandError> {
    connect_with_message_trace(global, false).await
}

/// Connects to the name servers. Waits for one that is starting. With `trace`, the client traces
/// all of its messages.
pub(crate) async fn connect_name_servers(
    servers: &NameServerTarget,
    global: &GlobalOptions,
    trace: bool,
) -> Result<Client, CommandError> {
    let mut builder = Client::builder(servers.addresses.as_str())
        .trace(if trace { 1.0 } else { 0.0 })
        .tls(resolve_tls(global)?)
        .name(concat!("ringmq-cli/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(global.timeout)
        .request_timeout(global.timeout);
    if let Some(name) = &global.cluster_name {
        builder = builder.cluster_name(name);
    }
    if let Some((user, password)) = password::credentials(global)? {
        builder = builder.credentials(user, password);
    }
    let deadline = Instant::now() + global.timeout;
    let mut last_error = None;
    let connecting = async {
        loop {
            match builder.clone().connect().await {
                Err(error) if error.kind() == ErrorKind::Unreachable => last_error = Some(error),
                result => break result,
            }
            tokio::time::sleep(CONNECT_BACKOFF).await;
        }
    };
    let namesrv = &servers.label;
    let timeout = age(global.timeout);
    let cluster = || format!("a cluster at {namesrv}, at most {timeout} (--timeout)");
    let connecting = tokio::time::timeout_at(deadline + ERROR_GRACE_PERIOD, connecting);
    match with_wait_notice(global, WAIT_NOTICE_DELAY, cluster, connecting).await {
        Ok(connected) => connected.map_err(|error| connect_failure(error, servers)),
        Err(_) => {
            let timed_out = || timeout_failure(servers, global);
            Err(last_error.map_or_else(timed_out, |error| connect_failure(error, servers)))
        }
    }
}

/// Like [`connect`]. With `trace`, the client traces all of its messages.
pub(crate) async fn connect_with_message_trace(
    global: &GlobalOptions,
    trace: bool,
) -> Result<Client, CommandError> {
    let servers = resolve_name_servers(global)?;
    let deadline = Instant::now() + global.timeout;
    let client = connect_name_servers(&servers, global, trace).await?;
    let registering = async {
        loop {
            match client.admin().brokers().await {
                Ok(brokers) if brokers.is_empty() => tokio::time::sleep(CONNECT_BACKOFF).await,
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    return Err(connect_failure(error, &servers));
                }
                // The command itself reports any other error.
                _ => return Ok(()),
            }
        }
    };
    let namesrv = &servers.label;
    let timeout = age(global.timeout);
    let broker = || format!("a broker to register at {namesrv}, at most {timeout} (--timeout)");
    let registering = tokio::time::timeout_at(deadline, registering);
    // If no broker registers in time, the command itself reports what is missing.
    with_wait_notice(global, WAIT_NOTICE_DELAY, broker, registering).await.unwrap_or(Ok(()))?;
    Ok(client)
}

/// Shuts the client down. The command's own failure takes precedence over a failure to close.
pub(crate) async fn close_client(
    client: &Client,
    timeout: Duration,
    result: Result<(), CommandError>,
) -> Result<(), CommandError> {
    let closed = client.shutdown(timeout).await;
    trace::warn_dropped(client);
    result.and(closed.map_err(CommandError::from))
}

/// Runs `work`, and prints what it waits for if it takes longer than `notice_delay`.
pub(crate) async fn with_wait_notice<T>(
    global: &GlobalOptions,
    notice_delay: Duration,
    waited_for: impl FnOnce() -> String,
    work: impl Future<Output = T>,
) -> T {
    tokio::pin!(work);
    if let Ok(done) = tokio::time::timeout(notice_delay, &mut work).await {
        return done;
    }
    global.print_status(format_args!("waiting for {}", waited_for()));
    work.await
}

const START_ADVICE: &str =
    "`ringmq dev` starts a cluster here; --namesrv HOST:PORT (or NAMESRV_ADDR) names another one";

/// The failure when no name server responds, or another kind of server does.
fn connect_failure(error: ringmq::Error, servers: &NameServerTarget) -> CommandError {
    let kind = error.kind();
    let mut failure = CommandError::from(error);
    match kind {
        ErrorKind::Unreachable => {
            failure.advice = format!("is the cluster running? {START_ADVICE}")
        }
        ErrorKind::Unsupported => {
            failure.advice = format!(
                "is {} a name server? By default, name servers have port 9876 and brokers 10911. If it is one, compare the versions",
                servers.label
            );
        }
        _ => {}
    }
    failure
}

fn timeout_failure(servers: &NameServerTarget, global: &GlobalOptions) -> CommandError {
    CommandError::unreachable(
        format!("no name server responds at {} within {}", servers.label, age(global.timeout)),
        START_ADVICE,
    )
}

/// Connects for administration.
pub async fn connect_admin(global: &GlobalOptions) -> Result<Admin, CommandError> {
    Ok(connect(global).await?.admin())
}

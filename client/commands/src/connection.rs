//! How a command connects to its cluster, and closes its client.

use std::time::Duration;

use ringmq::{Admin, Client, ErrorKind, NameServers, Tls};
use ringmq_args::Global;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::age;
use tokio::time::Instant;

use crate::{password, trace};

/// Time limit for sending what waits and for leaving groups.
pub(crate) const CLOSE_LIMIT: Duration = Duration::from_secs(5);

/// Pause before the next try to reach a cluster that has not started yet.
const START_PAUSE: Duration = Duration::from_millis(50);
/// After this time, a command says that it waits for a cluster.
const SILENCE: Duration = Duration::from_secs(1);
/// Time after the limit for the client to say why it is not connected.
const LAST_WORD: Duration = Duration::from_millis(100);

/// Runs work that needs a tokio runtime. One thread is enough for a command.
pub fn with_client(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(error.to_string(), "raise the limit of open files"))?;
    let result = runtime.block_on(work);
    // A read of stdin may still wait for a line, and must not hold up the end.
    runtime.shutdown_background();
    result
}

/// The name servers that a command uses.
pub struct Cluster {
    /// Addresses, or the URL of a web server that answers with them.
    pub named: String,
    /// The same for messages, with its source if no flag named them.
    pub shown: String,
}

/// Where a name server is if nothing names one.
const NAMESRV_DEFAULT: &str = "127.0.0.1:9876";

/// Returns the name servers of the flag or the context, or else of the environment.
pub fn servers_of(global: &Global) -> Result<Cluster, Failure> {
    let named = match &global.namesrv {
        Some(named) => named.clone(),
        None => match NameServers::configured()? {
            Some(found) => return Ok(Cluster { shown: found.to_string(), named: found.addresses }),
            None => NAMESRV_DEFAULT.to_owned(),
        },
    };
    let shown = match &global.namesrv_context {
        Some(context) => format!("{named} (context {context})"),
        None => named.clone(),
    };
    Ok(Cluster { named, shown })
}

/// Returns how connections are encrypted, if they are: the flags count, or else the environment.
pub fn tls_of(global: &Global) -> Result<Option<Tls>, Failure> {
    let Global { tls_ca, tls_cert, tls_key, .. } = global.clone();
    match Tls::from_files(tls_ca, tls_cert, tls_key)? {
        None => Ok(Tls::from_env()?),
        named => Ok(named),
    }
}

/// Connects to the cluster. Waits for the name server and the first broker of one that is starting.
pub async fn connect(global: &Global) -> Result<Client, Failure> {
    connect_tracing(global, false).await
}

/// Connects to the name servers. Waits for one that is starting. With `trace`, the client reports
/// all of its messages.
pub(crate) async fn reach(
    servers: &Cluster,
    global: &Global,
    trace: bool,
) -> Result<Client, Failure> {
    let mut builder = Client::builder(servers.named.as_str())
        .trace(if trace { 1.0 } else { 0.0 })
        .tls(tls_of(global)?)
        .name(concat!("ringmq-cli/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(global.timeout)
        .request_timeout(global.timeout);
    if let Some(name) = &global.cluster_name {
        builder = builder.cluster_name(name);
    }
    if let Some((user, password)) = password::of_command(global)? {
        builder = builder.credentials(user, password);
    }
    let deadline = Instant::now() + global.timeout;
    let mut last = None;
    let connecting = async {
        loop {
            match builder.clone().connect().await {
                Err(error) if error.kind() == ErrorKind::Unreachable => last = Some(error),
                ended => break ended,
            }
            tokio::time::sleep(START_PAUSE).await;
        }
    };
    let (namesrv, limit) = (&servers.shown, age(global.timeout));
    let cluster = || format!("a cluster at {namesrv}, at most {limit} (--timeout)");
    let connecting = tokio::time::timeout_at(deadline + LAST_WORD, connecting);
    match patiently(global, SILENCE, cluster, connecting).await {
        Ok(connected) => connected.map_err(|error| no_cluster(error, servers)),
        Err(_) => {
            let silent = || silent(servers, global);
            Err(last.map_or_else(silent, |error| no_cluster(error, servers)))
        }
    }
}

/// Like [`connect`]. With `trace`, the client reports all of its messages.
pub(crate) async fn connect_tracing(global: &Global, trace: bool) -> Result<Client, Failure> {
    let servers = servers_of(global)?;
    let deadline = Instant::now() + global.timeout;
    let client = reach(&servers, global, trace).await?;
    let registering = async {
        loop {
            match client.admin().brokers().await {
                Ok(brokers) if brokers.is_empty() => tokio::time::sleep(START_PAUSE).await,
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    return Err(no_cluster(error, &servers));
                }
                // The command itself reports any other error.
                _ => return Ok(()),
            }
        }
    };
    let (namesrv, limit) = (&servers.shown, age(global.timeout));
    let broker = || format!("a broker to register at {namesrv}, at most {limit} (--timeout)");
    let registering = tokio::time::timeout_at(deadline, registering);
    // If none registers in time, the command itself says what it lacks.
    patiently(global, SILENCE, broker, registering).await.unwrap_or(Ok(()))?;
    Ok(client)
}

/// Shuts the client down. The command's own failure comes before a failure to close.
pub(crate) async fn close(
    client: &Client,
    limit: Duration,
    done: Result<(), Failure>,
) -> Result<(), Failure> {
    let closed = client.shutdown(limit).await;
    trace::warn_dropped(client);
    done.and(closed.map_err(Failure::from))
}

/// Runs `work`, and says what it waits for if it takes longer than `patience`.
pub(crate) async fn patiently<T>(
    global: &Global,
    patience: Duration,
    waited_for: impl FnOnce() -> String,
    work: impl Future<Output = T>,
) -> T {
    tokio::pin!(work);
    if let Ok(done) = tokio::time::timeout(patience, &mut work).await {
        return done;
    }
    if !global.quiet {
        eprintln!("waiting for {}", waited_for());
    }
    work.await
}

const START_ADVICE: &str =
    "`ringmq dev` starts a cluster here; --namesrv HOST:PORT (or NAMESRV_ADDR) names another one";

/// The failure when no name server answers, or another kind of server does.
fn no_cluster(error: ringmq::Error, servers: &Cluster) -> Failure {
    let kind = error.kind();
    let mut failure = Failure::from(error);
    match kind {
        ErrorKind::Unreachable => {
            failure.advice = format!("is the cluster running? {START_ADVICE}")
        }
        ErrorKind::Unsupported => {
            failure.advice = format!(
                "is {} a name server? By default, name servers have port 9876 and brokers 10911. If it is one, compare the versions",
                servers.shown
            );
        }
        _ => {}
    }
    failure
}

fn silent(servers: &Cluster, global: &Global) -> Failure {
    Failure {
        exit: Exit::Unreachable,
        message: format!(
            "no name server responds at {} within {}",
            servers.shown,
            age(global.timeout)
        ),
        advice: START_ADVICE.to_owned(),
    }
}

/// Connects for administration.
pub async fn admin(global: &Global) -> Result<Admin, Failure> {
    Ok(connect(global).await?.admin())
}

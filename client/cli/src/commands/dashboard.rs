//! `dashboard`: serves the dashboard until it is interrupted.

use std::net::SocketAddr;

use ringmq_args::{Dashboard, Global};
use ringmq_commands::password;
use ringmq_commands::{servers_of, tls_of, with_client};
use ringmq_dashboard::text::quoted;
use ringmq_dashboard::{Config, Login, SearchLimits};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::interrupt::Interrupt;
use ringmq_terminal::{output, program};

pub(super) fn run(args: &Dashboard, global: &Global) -> Result<(), Failure> {
    let namesrv = servers_of(global)?.named;
    // Commands that pages show reach the cluster in the same way.
    let named = global.namesrv.as_ref().map(|named| ("namesrv", named.clone()));
    let files =
        [("tls-ca", &global.tls_ca), ("tls-cert", &global.tls_cert), ("tls-key", &global.tls_key)];
    let files = files
        .into_iter()
        .filter_map(|(name, file)| Some((name, file.as_ref()?.display().to_string())));
    let cluster = global.cluster_name.clone().map(|name| ("cluster-name", name));
    let flags = named.into_iter().chain(cluster).chain(files);
    let flags: String =
        flags.map(|(name, value)| format!(" --{name} {}", quoted(&value))).collect();
    let config = Config {
        namesrv,
        cluster_name: global.cluster_name.clone(),
        tls: tls_of(global)?,
        listen: SocketAddr::new(args.listen, args.port),
        login: login(global)?,
        insecure: args.insecure,
        certificate: args.https_cert.clone().zip(args.https_key.clone()),
        writable: args.writable,
        idle: args.idle,
        sessions_max: args.sessions,
        limits: SearchLimits {
            browse_messages: args.browse_messages,
            browse_bytes: args.browse_bytes,
            browse_time: args.browse_time,
            browse_queues: args.browse_queues,
            search_topics: args.search_topics,
            search_time: args.search_time,
        },
        base_path: args.base_path.clone(),
        hosts: args.hosts.clone(),
        late_after: args.late_after,
        command: program::anywhere() + &flags,
    };
    with_client(async {
        let mut interrupt = Interrupt::listen()?;
        let dashboard = ringmq_dashboard::start(config)
            .await
            .map_err(|error| Failure::new(format!("{error:#}"), "`--port 0` picks a free port"))?;
        let address = dashboard.address();
        let scheme = if dashboard.is_encrypted() { "https" } else { "http" };
        // As servers say it.
        output::print(&format!("ready http={address} open={scheme}://{address}/\n"))?;
        interrupt.wait().await;
        Ok(())
    })
}

/// The dashboard's own user. One that the environment names counts too.
fn login(global: &Global) -> Result<Option<Login>, Failure> {
    let named = std::env::var("RINGMQ_USER").ok().filter(|name| !name.is_empty());
    let global = Global { user: global.user.clone().or(named), ..global.clone() };
    let login = password::of_command(&global)?;
    let file = password::file_of(&global);
    Ok(login.map(|(name, password)| Login { name, password, file }))
}

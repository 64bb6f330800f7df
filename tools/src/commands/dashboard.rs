//! `dashboard`: serves the dashboard until it is interrupted.

use std::net::SocketAddr;

use ringmq_args::{DashboardArgs, GlobalOptions};
use ringmq_commands::password;
use ringmq_commands::{block_on_command, resolve_name_servers, resolve_tls};
use ringmq_dashboard::text::shell_quote;
use ringmq_dashboard::{DashboardConfig, LoginCredentials, SearchLimits};
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::interrupt::InterruptListener;
use ringmq_terminal::{output, program};

pub(super) fn run(args: &DashboardArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let namesrv = resolve_name_servers(global)?.addresses;
    // The commands that pages suggest get the same connection flags.
    let named = global.namesrv.as_ref().map(|named| ("namesrv", named.clone()));
    let files =
        [("tls-ca", &global.tls_ca), ("tls-cert", &global.tls_cert), ("tls-key", &global.tls_key)];
    let files = files
        .into_iter()
        .filter_map(|(name, file)| Some((name, file.as_ref()?.display().to_string())));
    let cluster = global.cluster_name.clone().map(|name| ("cluster-name", name));
    let flags = named.into_iter().chain(cluster).chain(files);
    let flags: String =
        flags.map(|(name, value)| format!(" --{name} {}", shell_quote(&value))).collect();
    let config = DashboardConfig {
        namesrv,
        cluster_name: global.cluster_name.clone(),
        tls: resolve_tls(global)?,
        listen: SocketAddr::new(args.listen, args.port),
        login: anonymous_login(args, global)?,
        insecure: args.insecure,
        certificate: args.https_cert.clone().zip(args.https_key.clone()),
        writable: args.writable,
        idle_timeout: args.idle,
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
        allowed_hosts: args.hosts.clone(),
        lag_threshold: args.late_after,
        command: program::absolute_command() + &flags,
    };
    block_on_command(async {
        let mut interrupt = InterruptListener::listen()?;
        let dashboard = ringmq_dashboard::start(config).await.map_err(|error| {
            CommandError::new(format!("{error:#}"), "`--port 0` picks a free port")
        })?;
        let address = dashboard.address();
        let scheme = if dashboard.is_encrypted() { "https" } else { "http" };
        // The same ready line as the servers print.
        output::print(&format!("ready http={address} open={scheme}://{address}/\n"))?;
        interrupt.wait().await;
        Ok(())
    })
}

/// Credentials of the user for visitors. The user of the shell or its context is never lent to them.
fn anonymous_login(
    args: &DashboardArgs,
    global: &GlobalOptions,
) -> Result<Option<LoginCredentials>, CommandError> {
    if args.anonymous_user.is_none() {
        if let Some(user) = global.user.clone().or_else(|| std::env::var("RINGMQ_USER").ok()) {
            print_note(&format!(
                "the dashboard does not use the user {user}: visitors sign in, unless you set \
                 --anonymous-user"
            ));
        }
        return Ok(None);
    }
    let global = GlobalOptions { user: args.anonymous_user.clone(), ..global.clone() };
    let login = password::credentials(&global)?;
    let file = password::rereadable_file(&global);
    Ok(login.map(|(name, password)| LoginCredentials { name, password, password_file: file }))
}

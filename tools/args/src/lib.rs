//! The command line: nouns, verbs, and the options that all of them take.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! It runs once for each command, so release builds leave clap's large derived code unoptimised.

#![forbid(unsafe_code)]

// Replaces std's macro, which panics if stderr cannot be written.
#[macro_use(eprintln)]
extern crate ringmq_service;

mod apply;
mod canary;
mod clients;
mod context;
mod dashboard;
mod dlq;
mod function;
mod group;
#[cfg(target_os = "linux")]
mod log;
mod message;
#[cfg(target_os = "linux")]
mod mirror;
mod operate;
pub mod other_tools;
mod server;
mod timer;
mod topic;
mod transaction;
mod trash;
#[cfg(target_os = "linux")]
mod tune;
pub mod usage_notes;
mod user;
pub mod values;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

pub use apply::ApplyArgs;
pub use canary::{CanaryCreateArgs, CanaryVerb};
pub use clients::ClusterClientsArgs;
pub use context::ContextVerb;
pub use dashboard::DashboardArgs;
pub use dlq::{DlqExportArgs, DlqSelectionArgs, DlqShowArgs, DlqVerb};
pub use function::{FunctionCodeAndInputArgs, FunctionLanguage, FunctionTestArgs, FunctionVerb};
pub use group::{
    ConsumeSwitch, GroupPopArgs, GroupResetArgs, GroupSettingsArgs, GroupVerb, OrderlySwitch,
};
#[cfg(target_os = "linux")]
pub use log::{
    ExportedMessageKind, ListTruncatedMessagesArgs, LogBackupRestoreArgs, LogDumpArgs,
    LogTrashArgs, LogVerb, MoveShardToDiskArgs, ObjectStoreAuthArgs, PromoteLearnerArgs,
    SalvageLostDiskArgs,
};
pub use message::{MessageFindArgs, MessageGetArgs, MessagePrintArgs, MessageVerb};
#[cfg(target_os = "linux")]
pub use mirror::{MirrorArgs, MirrorStep, MirrorVerb};
pub use operate::{ConfigVerb, SupportBundleArgs, TopArgs};
pub use ringmq_terminal::options::{FlushArg, QuickstartArgs};
pub use server::{DevClusterArgs, PassThroughServerArgs};
pub use timer::{TimerListArgs, TimerRecallArgs, TimerVerb};
pub use topic::{
    InputFormat, MessageTypeArg, PermissionArg, TopicConsumeArgs, TopicCreateOrAlterArgs,
    TopicProduceArgs, TopicRequestArgs, TopicRestoreArgs, TopicSettingsArgs, TopicVerb,
};
pub use transaction::{TxListArgs, TxResolveArgs, TxVerb};
pub use trash::TrashVerb;
#[cfg(target_os = "linux")]
pub use tune::{BenchArgs, TuneCheckArgs, TuneVerb};
pub use user::{
    AccessKeyVerb, AclActionArg, AclCreateArgs, AclVerb, UserCreateOrAlterArgs, UserVerb, YesNo,
};

use ringmq_terminal::output::OutputFormat;

/// Command line of RingMQ: run a cluster on this machine, administer one, send and read messages.
#[derive(Debug, Parser)]
#[command(
    name = "ringmq",
    version,
    arg_required_else_help = true,
    disable_help_subcommand = true,
    after_help = "Exit codes: 0 done, 1 failed, 2 wrong usage, 3 not found, 4 denied, 5 unreachable or timed out.\n\
                  stdout carries data, stderr everything else.\n\
                  Name servers: --namesrv, or NAMESRV_ADDR, or namesrv = \"...\" in ~/.config/ringmq/client.toml, or\n\
                  the list at the URL in RINGMQ_NAMESRV_URL. Each of these may be such a URL.\n\
                  A context (`ringmq context`) replaces that file; flags and variables override it.",
    max_term_width = 100,
    mut_subcommands(crate::other_tools::with_aliases)
)]
pub struct CliArgs {
    /// Options that every command takes.
    #[command(flatten)]
    pub global: GlobalOptions,
    /// The noun.
    #[command(subcommand)]
    pub noun: TopLevelCommand,
}

/// Options that every command takes.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalOptions {
    /// Name servers as HOST:PORT, separated by `;` [env: NAMESRV_ADDR] [default: 127.0.0.1:9876]
    // `servers_of` in `commands` reads the environment, with the client's own code.
    #[arg(long, global = true, value_name = "A;B")]
    pub namesrv: Option<String>,
    /// The context from which `namesrv` was taken, for messages.
    #[arg(skip)]
    pub namesrv_context: Option<String>,
    /// Use only the brokers of this cluster [env: RINGMQ_CLUSTER_NAME]
    #[arg(long, global = true, value_name = "NAME")]
    pub cluster_name: Option<String>,
    /// Use the address, user and TLS files of this context [env: RINGMQ_CONTEXT]
    #[arg(long, alias = "profile", global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Connect as this user [env: RINGMQ_USER]
    #[arg(id = "connect_as", long = "user", global = true, value_name = "NAME")]
    pub user: Option<String>,
    /// File with the password on its first line, or `-` for stdin; prompts if omitted [env:
    /// RINGMQ_PASSWORD_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Format of the output
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table, value_name = "FORM")]
    pub output: OutputFormat,
    /// Use TLS: file with the CA certificates to trust, or `system` [env: RINGMQ_TLS_CA]
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate file, for mutual TLS [env: RINGMQ_TLS_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// File with the private key of that certificate [env: RINGMQ_TLS_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Print no progress and no hints
    #[arg(short, long, global = true, conflicts_with = "verbose")]
    pub quiet: bool,
    /// Log what happens; -vv logs more
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// Do not ask for confirmation
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Time limit for each request
    #[arg(long, global = true, default_value = "5s", value_parser = values::duration)]
    pub timeout: Duration,
}

impl GlobalOptions {
    /// Tells the user what a command is doing or has done, unless `--quiet` is set.
    pub fn print_status(&self, text: impl std::fmt::Display) {
        if !self.quiet {
            eprintln!("{text}");
        }
    }
}

/// Removes the default from an option's help, for commands that change settings: an option that is
/// left out keeps the present value.
fn strip_default_from_help(option: clap::Arg) -> clap::Arg {
    let help = option.get_help().map(ToString::to_string).unwrap_or_default();
    match help.split_once(" [default: ") {
        Some((help, _)) if option.get_id() != "brokers" => option.help(help.to_owned()),
        _ => option,
    }
}

/// What a command is about.
#[derive(Debug, Subcommand)]
pub enum TopLevelCommand {
    /// Run a name server, a broker, a gateway and the dashboard here, with data in ./ringmq-data
    #[cfg(target_os = "linux")]
    Dev(DevClusterArgs),
    /// Send a million durable messages through a temporary cluster, check them, and clean up
    #[cfg(target_os = "linux")]
    Quickstart(QuickstartArgs),
    /// Run a name server: the same as ringmq-namesrv, with its flags and exit codes
    #[cfg(target_os = "linux")]
    #[command(disable_help_flag = true)]
    Namesrv(PassThroughServerArgs),
    /// Run a broker: the same as ringmq-broker, with its flags and exit codes
    #[cfg(target_os = "linux")]
    #[command(disable_help_flag = true)]
    Broker(PassThroughServerArgs),
    /// Run a gateway for RocketMQ, MQTT, JMS and HTTP: the same as ringmq-gateway, with its flags and exit codes
    #[cfg(target_os = "linux")]
    #[command(disable_help_flag = true)]
    Gateway(PassThroughServerArgs),
    /// Find what needs attention in the cluster, and say what to do first
    #[command(after_help = "Exits with 1 if something needs attention.")]
    Doctor,
    /// Live view of topics, groups and shards by load
    Top(TopArgs),
    /// Write a support bundle for a bug report: state, settings and metrics, without messages
    Bundle(SupportBundleArgs),
    /// Show and change the settings of running brokers
    #[command(subcommand)]
    Config(ConfigVerb),
    /// Show the brokers and their state; take them out of service
    #[command(subcommand)]
    Cluster(ClusterVerb),
    /// Create and change topics, groups and users as a file describes them
    Apply(ApplyArgs),
    /// Create, show and change topics; send and read messages
    #[command(subcommand)]
    Topic(TopicVerb),
    /// Create, show, change and reset consumer groups
    #[command(subcommand)]
    Group(GroupVerb),
    /// Try a new version of a consumer on some of its group's messages
    #[command(subcommand)]
    Canary(CanaryVerb),
    /// Find, trace and resend messages by id, key or queue
    #[command(subcommand)]
    Message(MessageVerb),
    /// Show, retry, discard and export dead letters: messages that exhausted their attempts
    #[command(subcommand)]
    Dlq(DlqVerb),
    /// List and recall delayed messages
    #[command(subcommand)]
    Timer(TimerVerb),
    /// List open transactions, and commit or roll them back
    #[command(subcommand)]
    Tx(TxVerb),
    /// List and free what moves and missed deletions have left on brokers
    #[command(subcommand)]
    Trash(TrashVerb),
    /// Write, test and deploy filter functions: your own code in SQL filters
    #[command(subcommand)]
    Function(FunctionVerb),
    /// Create, change and delete users
    #[command(subcommand)]
    User(UserVerb),
    /// Manage ACLs: the permissions of users
    #[command(subcommand)]
    Acl(AclVerb),
    /// Save and switch between named connections: address, user and TLS files
    #[command(subcommand)]
    Context(ContextVerb),
    /// Inspect, verify and back up a broker's files
    #[cfg(target_os = "linux")]
    #[command(subcommand)]
    Log(LogVerb),
    /// Measure rates and latencies: the same as ringmq-bench, with its exit codes
    #[cfg(target_os = "linux")]
    #[command(disable_help_flag = true)]
    Bench(BenchArgs),
    /// Find host settings that increase latency
    #[cfg(target_os = "linux")]
    #[command(subcommand)]
    Tune(TuneVerb),
    /// Serve the web dashboard: consumer lag and its causes, topics, messages and brokers
    Dashboard(DashboardArgs),
    /// Copy a RocketMQ cluster into this one, while both are in use
    #[cfg(target_os = "linux")]
    #[command(after_help = "Run it again after an interruption: it resumes where it stopped.")]
    Mirror(MirrorArgs),
    /// Generate files: settings, certificates, systemd units, alerts, completions, man pages
    #[command(subcommand)]
    Generate(GenerateVerb),
}

impl TopLevelCommand {
    /// Whether servers run in this process for longer than the command needs them.
    pub fn runs_servers(&self) -> bool {
        #[cfg(target_os = "linux")]
        {
            matches!(self, TopLevelCommand::Dev(_))
        }
        #[cfg(not(target_os = "linux"))]
        {
            false
        }
    }
}

/// `cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterVerb {
    /// Show the state and statistics of every broker
    #[command(
        after_help = "Exit codes: 0 all brokers accept messages; 1 a broker rejects messages, \
                      cannot write, has
corrupt or lost messages, or does not replicate; 5 a broker is offline or unreachable, or
a replica set has no master or two."
    )]
    Status,
    /// List the brokers that are connected to the name servers
    Brokers,
    /// List connected clients: producers, consumers, their groups and subscriptions
    Clients(ClusterClientsArgs),
    /// Show the controller: its name servers, and the master of each replica set
    #[command(
        after_help = "Exit codes: 0 the controller can elect masters, 5 it has no quorum of \
                      name servers, or a replica set has no master."
    )]
    Controller,
    /// Fail over to another broker of a replica set
    #[command(
        after_help = "A running master rejects writes until its successor has all its messages. If \
                      that takes longer than --timeout, the master resumes, and the command fails."
    )]
    Failover {
        /// Name of the replica set, which is the name of its brokers
        set: String,
        /// Number of the replica that becomes the master [default: the best one]
        #[arg(long, value_name = "REPLICA")]
        to: Option<u32>,
        /// Do not wait for the master, and allow a replica that may be missing acknowledged messages
        #[arg(long)]
        accept_loss: bool,
    },
    /// Show the in-sync replicas of a replica set: those with every acknowledged message
    #[command(
        after_help = "Use --alone when a slave and a majority of the name servers are lost at the \
                      same time: the controller cannot remove the slave from the in-sync \
                      replicas, so the master waits for it. Use it only if the other brokers are \
                      down. New messages are not replicated until the name servers are back."
    )]
    Isr {
        /// Name of the replica set, which is the name of its brokers
        set: String,
        /// Let the master continue without its slaves while the controller has no quorum
        #[arg(long)]
        alone: bool,
    },
    /// Take a broker out of service: it gets no new topics, and messages only for fixed and compacted topics
    Drain {
        /// Name of the broker
        broker: String,
    },
    /// Finalize an upgrade: brokers use the newest data format, and cannot be rolled back
    Finalize,
    /// Return a drained broker to service
    Undrain {
        /// Name of the broker
        broker: String,
    },
    /// Spread the queues of fixed topics over all brokers, with their messages and offsets
    Rebalance {
        /// Only this topic, which becomes fixed if it is not; can be repeated
        #[arg(long = "topic", value_name = "TOPIC")]
        topics: Vec<String>,
        /// How the plan is carried out
        #[command(flatten)]
        options: QueueMoveOptions,
    },
    /// Move everything off a broker, so that it can be decommissioned
    Retire {
        /// Name of the broker
        broker: String,
        /// Move the queues only to this broker; can be repeated
        #[arg(long, value_name = "BROKER")]
        to: Vec<String>,
        /// How the plan is carried out
        #[command(flatten)]
        options: QueueMoveOptions,
    },
    /// Show the queues that are moving between brokers, or cancel their moves
    Moves {
        /// Only this topic
        #[arg(long)]
        topic: Option<String>,
        /// Leave the queues on their old brokers, unless they have switched already
        #[arg(long)]
        cancel: bool,
    },
    /// Demote the master of a replica set to a slave, after a slave has caught up
    #[command(
        after_help = "The master rejects writes until a slave has all its messages. If none has \
                      within --timeout, the master resumes, and the command fails."
    )]
    Demote {
        /// Name of the replica set
        broker: String,
        /// Wait for no slave; messages that only the master has are lost if another is promoted
        #[arg(long)]
        force: bool,
    },
    /// Promote a slave to master of its replica set
    Promote {
        /// Name of the replica set
        broker: String,
        /// Number of the slave, as `cluster status` shows it (default: the one with the longest
        /// log)
        #[arg(long, value_name = "N")]
        number: Option<u32>,
        /// Promote it even if another broker may have more messages; those messages are lost
        #[arg(long)]
        force: bool,
    },
    /// Forget an offline broker that will not return, so that clients stop waiting for it
    Forget {
        /// Name of the broker
        broker: String,
        /// Only this replica of the replica set, as `cluster controller` shows it
        #[arg(long, value_name = "N")]
        number: Option<u32>,
        /// Forget it even if it has the gateways' state; MQTT sessions and retained messages are lost.
        /// For a running broker that has had another data directory: confirm the current one
        #[arg(long, conflicts_with = "number")]
        force: bool,
        /// Also delete the fixed topics that have queues only there, so that they can be created again
        #[arg(long, conflicts_with = "number")]
        delete_topics: bool,
    },
}

/// `generate`.
#[derive(Debug, Subcommand)]
pub enum GenerateVerb {
    /// Print completions for a shell, as in `source <(ringmq generate completions bash)`
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Generate a CA, and server and client certificates, for tests and getting started
    Certificates(CertificatesArgs),
    /// Generate the shared secret with which servers authenticate each other (cluster_key_file)
    #[cfg(target_os = "linux")]
    ClusterKey {
        /// The file, which must not exist; give each server a copy
        file: PathBuf,
    },
    /// Print Prometheus alerting rules, as in `ringmq generate prometheus-rules > ringmq.yml`
    PrometheusRules,
    /// Print a Grafana dashboard, ready to import
    GrafanaDashboard,
    /// Print a systemd unit for a server
    Systemd {
        /// The server
        server: SystemdUnit,
    },
    /// Print a settings file for a server, with every setting, its meaning and its default
    #[cfg(target_os = "linux")]
    Config {
        /// The server
        server: ConfigurableServer,
    },
    /// Print the manual page of ringmq
    Man {
        /// Write a page for each command into this directory instead
        #[arg(long, value_name = "DIR")]
        dir: Option<std::path::PathBuf>,
    },
}

/// A server that has a settings file.
#[cfg(target_os = "linux")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ConfigurableServer {
    /// ringmq-broker
    Broker,
    /// ringmq-namesrv
    Namesrv,
    /// ringmq-gateway
    Gateway,
}

/// A server that has a systemd unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum SystemdUnit {
    /// ringmq-broker
    Broker,
    /// ringmq-namesrv
    Namesrv,
    /// ringmq-gateway
    Gateway,
    /// ringmq dashboard
    Dashboard,
    /// ringmq log copy --every
    Backup,
}

/// `generate certificates`.
#[derive(Debug, Args)]
pub struct CertificatesArgs {
    /// Directory for the files; none is overwritten
    pub dir: PathBuf,
    /// Sign with the ca.pem and ca.key in this directory, instead of a new CA
    #[arg(long, value_name = "DIR")]
    pub authority: Option<PathBuf>,
    /// Host name or IP address by which servers are reached, besides localhost; may be repeated
    #[arg(long, value_name = "NAME")]
    pub host: Vec<String>,
    /// Name in the certificate for clients
    #[arg(long, value_name = "NAME", default_value = "client")]
    pub client: String,
    /// Days until the certificates expire
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..=3650))]
    pub days: u16,
}

/// What `cluster rebalance` and `cluster retire` share.
#[derive(Debug, clap::Args)]
pub struct QueueMoveOptions {
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Return when the brokers have recorded the moves
    #[arg(long)]
    pub no_wait: bool,
    /// Accept fewer replicas, weaker flush or less retention
    #[arg(long)]
    pub force: bool,
    /// Leave corrupt messages behind; for `retire`, also the conflicts in the broker's trash
    #[arg(long)]
    pub accept_loss: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_consistent() {
        CliArgs::command().debug_assert();
    }
}

//! Runs a command. Those that need the code of a server are here, the others in `ringmq-commands`.

#[cfg(target_os = "linux")]
mod bench;
mod certificates;
mod dashboard;
#[cfg(target_os = "linux")]
mod dev;
#[cfg(target_os = "linux")]
mod dev_mapped_ports;
#[cfg(target_os = "linux")]
mod dev_replica_set;
mod generate;
#[cfg(target_os = "linux")]
mod import;
#[cfg(target_os = "linux")]
mod log;
#[cfg(target_os = "linux")]
mod metrics_port;
#[cfg(target_os = "linux")]
mod mirror;
#[cfg(target_os = "linux")]
pub(crate) mod server;
#[cfg(target_os = "linux")]
mod tune;

use ringmq_args::{CliArgs, ConfigVerb, TopLevelCommand};
use ringmq_commands::{block_on_command, contexts, nouns, resolve_name_servers, resolve_tls};
use ringmq_terminal::failure::CommandError;

#[cfg(target_os = "linux")]
use tune::check_this_host;

/// No broker runs on other systems, so there is nothing to check.
#[cfg(not(target_os = "linux"))]
fn check_this_host(
    _: &std::path::Path,
) -> Result<Vec<ringmq_commands::host_check::HostFinding>, CommandError> {
    Ok(Vec::new())
}

/// Runs the command.
pub(crate) fn run(arguments: CliArgs) -> Result<(), CommandError> {
    let global = contexts::fill_options_from_context(&arguments.noun, arguments.global)?;
    // Only these write files that hold no messages, and that other users of the host may need.
    if !matches!(arguments.noun, TopLevelCommand::Generate(_) | TopLevelCommand::Function(_)) {
        ringmq_service::keep_new_files_private();
    }
    match arguments.noun {
        #[cfg(target_os = "linux")]
        TopLevelCommand::Dev(args) => dev::run(&args, &global),
        #[cfg(target_os = "linux")]
        TopLevelCommand::Broker(_) => Err(server::misplaced_options_error("broker")),
        #[cfg(target_os = "linux")]
        TopLevelCommand::Namesrv(_) => Err(server::misplaced_options_error("namesrv")),
        #[cfg(target_os = "linux")]
        TopLevelCommand::Gateway(_) => Err(server::misplaced_options_error("gateway")),
        #[cfg(target_os = "linux")]
        TopLevelCommand::Quickstart(args) => {
            ringmq_quickstart::run(&args, global.quiet)?;
            let ringmq = ringmq_terminal::program::relative_command();
            global.print_status(format_args!(
                "\nNext: `{ringmq} dev` runs a cluster until you stop it."
            ));
            Ok(())
        }
        #[cfg(target_os = "linux")]
        TopLevelCommand::Log(verb) => log::run(&verb, &global),
        #[cfg(target_os = "linux")]
        TopLevelCommand::Bench(args) => {
            bench::run(&args, &resolve_name_servers(&global)?.addresses, resolve_tls(&global)?)
        }
        #[cfg(target_os = "linux")]
        TopLevelCommand::Tune(verb) => tune::run(&verb, &global),
        TopLevelCommand::Dashboard(args) => dashboard::run(&args, &global),
        TopLevelCommand::Context(verb) => nouns::context(&verb, &global),
        TopLevelCommand::Generate(verb) => generate::run(&verb),
        TopLevelCommand::Doctor => nouns::doctor(check_this_host, &global),
        TopLevelCommand::Apply(args) => nouns::apply(&args, &global),
        TopLevelCommand::Top(args) => nouns::top(&args, &global),
        TopLevelCommand::Bundle(args) => nouns::bundle(&args, check_this_host, &global),
        TopLevelCommand::Config(ConfigVerb::Show { broker, keys, set }) => {
            nouns::config_show(&broker, &keys, set, &global)
        }
        TopLevelCommand::Config(ConfigVerb::Set {
            broker: first,
            settings,
            dry_run,
            cluster: true,
        }) => nouns::config_set_for_cluster(&first, settings, dry_run, &global),
        TopLevelCommand::Config(ConfigVerb::Set { broker, settings, dry_run, .. }) => {
            nouns::config_set(&broker, &settings, dry_run, &global)
        }
        #[cfg(target_os = "linux")]
        TopLevelCommand::Config(ConfigVerb::Import { file }) => import::run(&file, &global),
        TopLevelCommand::Cluster(verb) => nouns::cluster(&verb, &global),
        #[cfg(target_os = "linux")]
        TopLevelCommand::Topic(ringmq_args::TopicVerb::Restore(args)) if !args.from.is_empty() => {
            log::topic_restore::run(args, &global)
        }
        TopLevelCommand::Topic(verb) => nouns::topic(&verb, &global),
        TopLevelCommand::Message(verb) => nouns::message(&verb, &global),
        #[cfg(target_os = "linux")]
        TopLevelCommand::Mirror(args) => block_on_command(mirror::run(&args, &global)),
        TopLevelCommand::Dlq(verb) => nouns::dlq(&verb, &global),
        TopLevelCommand::Timer(verb) => nouns::timer(&verb, &global),
        TopLevelCommand::Trash(verb) => nouns::trash(&verb, &global),
        TopLevelCommand::Tx(verb) => nouns::tx(&verb, &global),
        TopLevelCommand::Group(verb) => nouns::group(&verb, &global),
        TopLevelCommand::Canary(verb) => nouns::canary(&verb, &global),
        TopLevelCommand::Function(verb) => nouns::function(&verb, &global),
        TopLevelCommand::User(verb) => nouns::user(&verb, &global),
        TopLevelCommand::Acl(verb) => nouns::acl(&verb, &global),
    }
}

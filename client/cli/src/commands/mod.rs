//! Runs a command. Those that need the code of a server are here, the others in `ringmq-commands`.

#[cfg(target_os = "linux")]
mod bench;
mod certificates;
mod dashboard;
#[cfg(target_os = "linux")]
mod dev;
#[cfg(target_os = "linux")]
mod dev_set;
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

use ringmq_args::{Arguments, ConfigVerb, Noun};
use ringmq_commands::{contexts, nouns, servers_of, tls_of, with_client};
use ringmq_terminal::failure::Failure;

#[cfg(target_os = "linux")]
use tune::check_this_host;

/// No broker runs on other systems, so there is nothing to check.
#[cfg(not(target_os = "linux"))]
fn check_this_host(
    _: &std::path::Path,
) -> Result<Vec<ringmq_commands::host_check::Finding>, Failure> {
    Ok(Vec::new())
}

/// Runs the command.
pub(crate) fn run(arguments: Arguments) -> Result<(), Failure> {
    let global = contexts::apply(&arguments.noun, arguments.global)?;
    match arguments.noun {
        #[cfg(target_os = "linux")]
        Noun::Dev(args) => dev::run(&args, &global),
        #[cfg(target_os = "linux")]
        Noun::Broker(_) => Err(server::misplaced_options("broker")),
        #[cfg(target_os = "linux")]
        Noun::Namesrv(_) => Err(server::misplaced_options("namesrv")),
        #[cfg(target_os = "linux")]
        Noun::Gateway(_) => Err(server::misplaced_options("gateway")),
        #[cfg(target_os = "linux")]
        Noun::Quickstart(args) => {
            ringmq_quickstart::run(&args, global.quiet)?;
            if !global.quiet {
                let ringmq = ringmq_terminal::program::here();
                eprintln!("\nNext: `{ringmq} dev` runs a cluster until you stop it.");
            }
            Ok(())
        }
        #[cfg(target_os = "linux")]
        Noun::Log(verb) => log::run(&verb, &global),
        #[cfg(target_os = "linux")]
        Noun::Bench(args) => bench::run(&args, &servers_of(&global)?.named, tls_of(&global)?),
        #[cfg(target_os = "linux")]
        Noun::Tune(verb) => tune::run(&verb, &global),
        Noun::Dashboard(args) => dashboard::run(&args, &global),
        Noun::Context(verb) => nouns::context(&verb, &global),
        Noun::Generate(verb) => generate::run(&verb),
        Noun::Doctor => nouns::doctor(check_this_host, &global),
        Noun::Top(args) => nouns::top(&args, &global),
        Noun::Bundle(args) => nouns::bundle(&args, check_this_host, &global),
        Noun::Config(ConfigVerb::Show { broker, keys, set }) => {
            nouns::config_show(&broker, &keys, set, &global)
        }
        Noun::Config(ConfigVerb::Set { broker, settings, dry_run }) => {
            nouns::config_set(&broker, &settings, dry_run, &global)
        }
        #[cfg(target_os = "linux")]
        Noun::Config(ConfigVerb::Import { file }) => import::run(&file, &global),
        Noun::Cluster(verb) => nouns::cluster(&verb, &global),
        Noun::Topic(verb) => nouns::topic(&verb, &global),
        Noun::Message(verb) => nouns::message(&verb, &global),
        #[cfg(target_os = "linux")]
        Noun::Mirror(args) => with_client(mirror::run(&args, &global)),
        Noun::Dlq(verb) => nouns::dlq(&verb, &global),
        Noun::Timer(verb) => nouns::timer(&verb, &global),
        Noun::Trash(verb) => nouns::trash(&verb, &global),
        Noun::Tx(verb) => nouns::tx(&verb, &global),
        Noun::Group(verb) => nouns::group(&verb, &global),
        Noun::Function(verb) => nouns::function(&verb, &global),
        Noun::User(verb) => nouns::user(&verb, &global),
        Noun::Acl(verb) => nouns::acl(&verb, &global),
    }
}

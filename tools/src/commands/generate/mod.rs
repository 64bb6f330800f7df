//! `generate`: shell completions, manual pages, certificates and configuration files that match
//! this version.

mod dashboard;
mod man;
#[cfg(target_os = "linux")]
mod settings;

use clap::CommandFactory as _;
use ringmq_args::{CliArgs, GenerateVerb, SystemdUnit};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output;

use super::certificates;

pub(super) fn run(verb: &GenerateVerb) -> Result<(), CommandError> {
    match verb {
        GenerateVerb::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut completion_command(), "ringmq", &mut script);
            output::print(&String::from_utf8_lossy(&script))
        }
        GenerateVerb::Certificates(args) => certificates::run(args),
        #[cfg(target_os = "linux")]
        GenerateVerb::ClusterKey { file } => {
            let key = ringmq_access::scram::random_hex::<32>();
            ringmq_service::cluster_key::write(file, &key).map_err(|error| {
                let text = format!("cannot write {}: {error}", file.display());
                CommandError::new(text, "name a file that does not exist, in a directory that does")
            })
        }
        GenerateVerb::PrometheusRules => output::print(include_str!("../../../assets/alerts.yml")),
        GenerateVerb::GrafanaDashboard => output::print(&format!("{:#}\n", dashboard::json())),
        GenerateVerb::Systemd { server } => output::print(unit_file(*server)),
        #[cfg(target_os = "linux")]
        GenerateVerb::Config { server } => output::print(&settings::default_settings_file(*server)),
        GenerateVerb::Man { dir: None } => output::print(&man::render_main_page()?),
        GenerateVerb::Man { dir: Some(dir) } => man::write_all_pages(dir),
    }
}

fn unit_file(unit: SystemdUnit) -> &'static str {
    match unit {
        SystemdUnit::Broker => include_str!("../../../assets/systemd/ringmq-broker.service"),
        SystemdUnit::Namesrv => include_str!("../../../assets/systemd/ringmq-namesrv.service"),
        SystemdUnit::Gateway => include_str!("../../../assets/systemd/ringmq-gateway.service"),
        SystemdUnit::Backup => include_str!("../../../assets/systemd/ringmq-backup.service"),
        SystemdUnit::Dashboard => include_str!("../../../assets/systemd/ringmq-dashboard.service"),
    }
}

/// The command line as shells complete it: a server's verb has the server's flags, and no global option.
fn completion_command() -> clap::Command {
    let mut command = CliArgs::command();
    // Propagates the global options to the subcommands, so it must precede their replacement.
    command.build();
    #[cfg(target_os = "linux")]
    for (verb, server) in super::server::commands() {
        let subcommand = command.find_subcommand_mut(verb).expect("each server has a verb");
        *subcommand = server.name(verb).bin_name(format!("ringmq {verb}"));
    }
    command
}

#[cfg(test)]
mod tests {
    /// An operator on call must not follow a dead link.
    #[test]
    fn every_alert_links_to_its_heading_in_the_runbook() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/runbook.md");
        let runbook = std::fs::read_to_string(page).unwrap();
        let alerts = include_str!("../../../assets/alerts.yml");
        let names = alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
        let names: Vec<&str> = names.collect();
        assert!(names.len() > 10);
        for name in &names {
            assert!(runbook.contains(&format!("\n## {name}\n")), "{name}");
            let link = format!("manual: docs/runbook.md#{}\n", name.to_lowercase());
            assert!(alerts.contains(&link), "{link}");
        }
        let headings = runbook.lines().filter_map(|line| line.strip_prefix("## "));
        assert!(headings.eq(names), "the order is the same, and none is left over");
    }
}

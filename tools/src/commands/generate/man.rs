//! Manual pages, from the help of the commands.

use std::path::Path;

use clap::{Command, CommandFactory as _};
use clap_mangen::Man;
use ringmq_args::CliArgs;
use ringmq_terminal::failure::CommandError;

/// Returns the page of `ringmq`.
pub(super) fn render_main_page() -> Result<String, CommandError> {
    let mut page = Vec::new();
    Man::new(CliArgs::command()).render(&mut page)?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

/// Writes a page for each command, such as `ringmq-topic-create.1`, and for each server.
pub(super) fn write_all_pages(directory: &Path) -> Result<(), CommandError> {
    std::fs::create_dir_all(directory)?;
    let mut command = CliArgs::command();
    command.build();
    write_command_pages(&command, "ringmq", directory)?;
    #[cfg(target_os = "linux")]
    for (_, server) in crate::commands::server::commands() {
        // It replaces the page of the verb, which has the same name and does not list the flags.
        write_command_pages(&server, server.get_name(), directory)?;
    }
    Ok(())
}

fn write_command_pages(
    command: &Command,
    name: &str,
    directory: &Path,
) -> Result<(), CommandError> {
    if command.is_hide_set() {
        return Ok(());
    }
    let named = command.clone().name(name.to_owned()).display_name(name.to_owned());
    let mut page = Vec::new();
    Man::new(named).render(&mut page)?;
    std::fs::write(directory.join(format!("{name}.1")), page)?;
    for verb in command.get_subcommands() {
        write_command_pages(verb, &format!("{name}-{}", verb.get_name()), directory)?;
    }
    Ok(())
}

//! Asks for confirmation before something is destroyed.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use crate::failure::{CommandError, CommandExit};

/// Succeeds with `--yes`, or when the user confirms `effect` at a terminal.
pub fn require_confirmation(effect: &str, yes: bool) -> Result<(), CommandError> {
    if !yes && !has_terminal() {
        return Err(CommandError::usage(
            format!("this {effect}, and there is no terminal to confirm it"),
            "repeat the command with --yes",
        ));
    }
    confirm_if_interactive(effect, yes)
}

/// Whether the user can be prompted.
pub fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Like [`require_confirmation`], but succeeds without a terminal: scripts have never needed `--yes` for
/// this command.
pub fn confirm_if_interactive(effect: &str, yes: bool) -> Result<(), CommandError> {
    if yes || !has_terminal() {
        return Ok(());
    }
    eprint!("This {effect}. Continue? [y/N] ");
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(CommandError {
            exit: CommandExit::Failed,
            message: "nothing was changed".to_owned(),
            advice: String::new(),
        }),
    }
}

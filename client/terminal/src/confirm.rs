//! Asks for confirmation before something is destroyed.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use crate::failure::CommandError;

/// Succeeds with `--yes`, or when the user confirms `effect` at a terminal.
pub fn require_confirmation(effect: &str, yes: bool) -> Result<(), CommandError> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(CommandError::usage(
            format!("this {effect}, and there is no terminal to confirm it"),
            "repeat the command with --yes",
        ));
    }
    eprint!("This {effect}. Continue? [y/N] ");
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(CommandError::new("nothing was changed", "")),
    }
}

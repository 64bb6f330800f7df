//! Asks for confirmation before something is destroyed.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use crate::failure::{Exit, Failure};

/// A value below this part of the one before may be a mistake.
pub const MUCH_LESS: u32 = 10;

/// Succeeds with `--yes`, or when the user confirms `effect` at a terminal.
pub fn destructive(effect: &str, yes: bool) -> Result<(), Failure> {
    if !yes && !has_terminal() {
        return Err(Failure::usage(
            format!("this {effect}, and there is no terminal to confirm it"),
            "repeat the command with --yes",
        ));
    }
    at_terminal(effect, yes)
}

fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Like [`destructive`], but a program needs no `--yes`: it never did for this command.
pub fn at_terminal(effect: &str, yes: bool) -> Result<(), Failure> {
    if yes || !has_terminal() {
        return Ok(());
    }
    eprint!("This {effect}. Continue? [y/N] ");
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Failure {
            exit: Exit::Failed,
            message: "nothing was changed".to_owned(),
            advice: String::new(),
        }),
    }
}

//! Passwords: from files, from the environment, or typed at a terminal. Never from the command line,
//! which other users of the host can read.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};

use ringmq::access::AccessKey;
use ringmq_args::GlobalOptions;
use ringmq_terminal::failure::CommandError;
use ringmq_text::secret::{self, PASSWORD_BYTES_MAX};

/// Whether a path names stdin. Opening it again would read a redirected file from its beginning, so
/// that a password in its first line would also be read as input.
pub fn is_stdin(file: &Path) -> bool {
    ["-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"].iter().any(|name| file == Path::new(name))
}

/// The file with the password of a command's user, if there is one that can be read again.
pub fn rereadable_file(global: &GlobalOptions) -> Option<PathBuf> {
    let from_environment = || std::env::var_os("RINGMQ_PASSWORD_FILE").map(PathBuf::from);
    let file = global.password_file.clone().or_else(from_environment);
    // A pipe or stdin cannot be read again.
    file.filter(|file| file.is_file() && !is_stdin(file))
}

/// The user name and password with which a command connects. With `None`, the client library reads
/// them from the environment, if set.
pub fn credentials(global: &GlobalOptions) -> Result<Option<(String, String)>, CommandError> {
    let from_environment = || std::env::var_os("RINGMQ_PASSWORD_FILE").map(PathBuf::from);
    let file = global.password_file.clone().or_else(from_environment);
    // The client library reads the environment, but knows neither the flag nor stdin.
    let is_read_by_cli = global.password_file.is_some() || file.as_deref().is_some_and(is_stdin);
    let env_user =
        || std::env::var("RINGMQ_USER").ok().filter(|name| is_read_by_cli && !name.is_empty());
    let Some(user) = global.user.clone().or_else(env_user) else {
        if global.password_file.is_some() {
            let text = "--password-file needs the name of a user";
            return Err(CommandError::usage(text, "add --user NAME"));
        }
        return Ok(None);
    };
    let password = match (&file, std::env::var("RINGMQ_PASSWORD")) {
        (Some(file), _) => read_password(file)?,
        (None, Ok(password)) => password,
        (None, Err(_)) => prompt_hidden(&format!("Password of {user}: "))?,
    };
    Ok(Some((user, password)))
}

/// Reads or prompts for the password of a user that is created or changed.
pub fn new_password(user: &str, file: Option<&Path>) -> Result<String, CommandError> {
    let password = match file {
        Some(file) => read_new_password(file)?,
        None => {
            let password = prompt_hidden(&format!("New password of {user}: "))?;
            if prompt_hidden("Repeat the password: ")? != password {
                return Err(CommandError::new("the two passwords differ", "repeat the command"));
            }
            password
        }
    };
    if password.is_empty() {
        return Err(CommandError::new("the password is empty", "choose another one"));
    }
    Ok(password)
}

/// An access key and its secret: the first two lines of a file, or of stdin for `-`.
pub fn read_access_key(file: &Path) -> Result<AccessKey, CommandError> {
    let mut bytes = Vec::new();
    let read = if is_stdin(file) {
        io::stdin().lock().take(PASSWORD_BYTES_MAX).read_to_end(&mut bytes)
    } else {
        File::open(file).and_then(|file| file.take(PASSWORD_BYTES_MAX).read_to_end(&mut bytes))
    };
    let advice = "the file has the access key in its first line, and the secret in its second";
    let text = read.and_then(|_| ringmq_text::decode_strict(&bytes)).map_err(|error| {
        CommandError::new(format!("cannot read {}: {error}", file.display()), advice)
    })?;
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    match (lines.next(), lines.next()) {
        (Some(name), Some(secret)) => Ok(AccessKey::new(name, secret)),
        _ => Err(CommandError::new(format!("{} has no access key", file.display()), advice)),
    }
}

/// Reads a new password from a file's first line, without a byte order mark, which nobody could
/// type.
fn read_new_password(file: &Path) -> Result<String, CommandError> {
    let password = read_password(file)?;
    ringmq_text::check_value(&password).map_err(|reason| read_error(file, &reason))?;
    Ok(password.trim_start_matches(ringmq_text::BOM).to_owned())
}

/// The first line of a file, or of stdin for `-`.
fn read_password(file: &Path) -> Result<String, CommandError> {
    let read = if is_stdin(file) {
        if io::stdin().is_terminal() {
            return prompt_hidden("Password: ");
        }
        secret::read_password(io::stdin().lock())
    } else {
        secret::read_password_file(file)
    };
    read.map_err(|error| read_error(file, &error))
}

fn read_error(file: &Path, error: &dyn Display) -> CommandError {
    let text = format!("cannot read the password from {}: {error}", file.display());
    CommandError::new(text, "the file has the password in its first line")
}

/// Prompts at the terminal, without echo.
fn prompt_hidden(prompt: &str) -> Result<String, CommandError> {
    if !io::stdin().is_terminal() {
        let text = "there is no terminal to ask for a password";
        let advice =
            "--password-file FILE, or --new-password-file FILE for a new one; `-` reads from stdin";
        return Err(CommandError::usage(text, advice));
    }
    Ok(rpassword::prompt_password(prompt)?)
}

//! Passwords: from files, from the environment, or typed at a terminal. Never from the command line,
//! which other users of the host can read.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};

use ringmq::access::AccessKey;
use ringmq_args::Global;
use ringmq_terminal::failure::Failure;
use ringmq_text::secret::{self, PASSWORD_BYTES_MAX};
use ringmq_text::{BOM, NotText, Text};

/// Whether a path names stdin. Opening it again would read a redirected file from its beginning, so
/// that a password in its first line would also be taken for input.
pub fn is_stdin(file: &Path) -> bool {
    ["-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"].iter().any(|name| file == Path::new(name))
}

/// The file with the password of a command's user, if there is one that can be read again.
pub fn file_of(global: &Global) -> Option<PathBuf> {
    let from_environment = || std::env::var_os("RINGMQ_PASSWORD_FILE").map(PathBuf::from);
    let file = global.password_file.clone().or_else(from_environment);
    // Not what a pipe said.
    file.filter(|file| file.is_file() && !is_stdin(file))
}

/// Name and password with which a command connects. `None`: what the environment says, if anything.
pub fn of_command(global: &Global) -> Result<Option<(String, String)>, Failure> {
    let from_environment = || std::env::var_os("RINGMQ_PASSWORD_FILE").map(PathBuf::from);
    let file = global.password_file.clone().or_else(from_environment);
    // The client library reads the environment, but knows neither the flag nor stdin.
    let is_ours = global.password_file.is_some() || file.as_deref().is_some_and(is_stdin);
    let named = || std::env::var("RINGMQ_USER").ok().filter(|name| is_ours && !name.is_empty());
    let Some(user) = global.user.clone().or_else(named) else {
        if global.password_file.is_some() {
            let text = "--password-file needs the name of a user";
            return Err(Failure::usage(text, "add --user NAME"));
        }
        return Ok(None);
    };
    let password = match (&file, std::env::var("RINGMQ_PASSWORD")) {
        (Some(file), _) => read(file)?,
        (None, Ok(password)) => password,
        (None, Err(_)) => typed(&format!("Password of {user}: "))?,
    };
    Ok(Some((user, password)))
}

/// The password of a user that is created or changed.
pub fn new(user: &str, file: Option<&Path>) -> Result<String, Failure> {
    let password = match file {
        Some(file) => read_new(file)?,
        None => {
            let password = typed(&format!("New password of {user}: "))?;
            if typed("Repeat the password: ")? != password {
                return Err(Failure::new("the two passwords differ", "repeat the command"));
            }
            password
        }
    };
    if password.is_empty() {
        return Err(Failure::new("the password is empty", "choose another one"));
    }
    Ok(password)
}

/// An access key and its secret: the first two lines of a file, or of stdin for `-`.
pub fn access_key(file: &Path) -> Result<AccessKey, Failure> {
    let mut bytes = Vec::new();
    let read = if is_stdin(file) {
        io::stdin().lock().take(PASSWORD_BYTES_MAX).read_to_end(&mut bytes)
    } else {
        File::open(file).and_then(|file| file.take(PASSWORD_BYTES_MAX).read_to_end(&mut bytes))
    };
    let advice = "the file has the access key in its first line, and the secret in its second";
    let text = read.and_then(|_| Ok(Text::decode(&bytes)?.strict()?)).map_err(|error| {
        Failure::new(format!("cannot read {}: {error}", file.display()), advice)
    })?;
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    match (lines.next(), lines.next()) {
        (Some(name), Some(secret)) => Ok(AccessKey::new(name, secret)),
        _ => Err(Failure::new(format!("{} has no access key", file.display()), advice)),
    }
}

/// The first line of a file, without what its editor added: nobody could type that.
fn read_new(file: &Path) -> Result<String, Failure> {
    let password = read(file)?;
    if password.contains('\0') {
        return Err(unreadable(file, &NotText::Nul(1).into()));
    }
    let Some(unmarked) = password.strip_prefix(BOM) else { return Ok(password) };
    eprintln!(
        "warning: {} begins with a byte order mark, which is not a part of the password. Clients \
         of 0.2.0 cannot log in with this file: save it as UTF-8 without the mark",
        file.display()
    );
    Ok(unmarked.to_owned())
}

/// The first line of a file, or of stdin for `-`.
fn read(file: &Path) -> Result<String, Failure> {
    let read = if is_stdin(file) {
        if io::stdin().is_terminal() {
            return typed("Password: ");
        }
        secret::password_from(io::stdin().lock())
    } else {
        secret::password_in(file)
    };
    read.map_err(|error| unreadable(file, &error))
}

fn unreadable(file: &Path, error: &io::Error) -> Failure {
    let text = format!("cannot read the password from {}: {error}", file.display());
    Failure::new(text, "the file has the password in its first line")
}

/// Asks at the terminal, without showing what is typed.
fn typed(question: &str) -> Result<String, Failure> {
    if !io::stdin().is_terminal() {
        let text = "there is no terminal to ask for a password";
        let advice =
            "--password-file FILE, or --new-password-file FILE for a new one; `-` reads from stdin";
        return Err(Failure::usage(text, advice));
    }
    Ok(rpassword::prompt_password(question)?)
}

//! Named connections in `ringmq/contexts.toml` of the user's configuration.
//!
//! Invariants:
//! - flags and the environment override a context;
//! - the current context belongs to its address: a command that is given another address does not
//!   read the file, so no user or certificate goes to a cluster that it was not saved for;
//! - the file has no password, and a password file that everybody can read is rejected.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::{env, fs};

use serde::{Deserialize, Serialize};

#[cfg(target_os = "linux")]
use ringmq_args::{ConfigVerb, LogVerb};
use ringmq_args::{GlobalOptions, TopLevelCommand};
use ringmq_terminal::failure::{CommandError, print_note};

/// The environment variable that selects a context.
pub const CONTEXT_ENV_VAR: &str = "RINGMQ_CONTEXT";

/// The content of `contexts.toml`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContextsFile {
    /// The context of commands that name neither a context nor an address.
    pub current: Option<String>,
    /// All contexts, by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, ConnectionContext>,
}

/// How to connect to one cluster. Each field stands for the flag with its name.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConnectionContext {
    /// The name servers.
    pub namesrv: String,
    /// The user.
    pub user: Option<String>,
    /// The file with that user's password.
    pub password_file: Option<PathBuf>,
    /// The CA file, or `system`.
    pub tls_ca: Option<PathBuf>,
    /// The client certificate.
    pub tls_cert: Option<PathBuf>,
    /// The private key of the client certificate.
    pub tls_key: Option<PathBuf>,
}

impl ContextsFile {
    /// Reads the file. Without one, there are no contexts.
    pub fn read() -> Result<ContextsFile, CommandError> {
        let Some(path) = contexts_path() else { return Ok(ContextsFile::default()) };
        let read_error = |reason: String| {
            let advice = "correct or delete the file; a password belongs in a file of its own, \
                          which password_file names";
            CommandError::new(format!("cannot read {}: {reason}", path.display()), advice)
        };
        let text = match ringmq_text::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| read_error(error.to_string()))?,
        };
        let file: ContextsFile = toml::from_str(&text).map_err(|error| {
            // The error's own text quotes the line, which may have a password.
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            let line = before.filter(|byte| *byte == b'\n').count() + 1;
            read_error(format!("line {line}: {}", error.message()))
        })?;
        // Without its comments, which may have any encoding.
        let values = toml::to_string(&file).map_err(|error| read_error(error.to_string()))?;
        ringmq_text::check_value(&values).map_err(read_error)?;
        Ok(file)
    }

    /// Keeps other commands from changing the file until the result is dropped. The lock is on its
    /// directory, because the file is replaced. Where that is not possible, the last change wins.
    pub fn lock() -> Option<fs::File> {
        let path = contexts_path()?;
        fs::create_dir_all(path.parent()?).ok()?;
        fs::File::open(path.parent()?).ok().filter(|directory| directory.lock().is_ok())
    }

    /// Replaces the file atomically. Only its owner can read it.
    pub fn write(&self) -> Result<(), CommandError> {
        let path = contexts_path().ok_or_else(|| {
            CommandError::new("there is no directory for contexts", "set HOME or XDG_CONFIG_HOME")
        })?;
        // Keeps a symbolic link, such as one into a dotfiles repository, by replacing its target.
        let path = path.canonicalize().unwrap_or(path);
        let replace = || -> io::Result<()> {
            let directory = path.parent().ok_or(io::ErrorKind::NotFound)?;
            fs::create_dir_all(directory)?;
            let mut file = tempfile::NamedTempFile::new_in(directory)?;
            file.write_all(toml::to_string(self).map_err(io::Error::other)?.as_bytes())?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            ringmq_text::atomic_file::sync_parent(&path)
        };
        replace().map_err(|error| {
            let message = format!("cannot write {}: {error}", path.display());
            CommandError::new(message, "XDG_CONFIG_HOME chooses another directory")
        })
    }

    /// The context with this name.
    pub fn find(&self, name: &str) -> Result<&ConnectionContext, CommandError> {
        self.contexts.get(name).ok_or_else(|| {
            CommandError::not_found(
                format!("there is no context {name}"),
                "`ringmq context ls` lists the contexts, `ringmq context save` creates one",
            )
        })
    }
}

/// Fills in, from the selected context, the connection options that neither flags nor the
/// environment set.
pub fn fill_options_from_context(
    noun: &TopLevelCommand,
    mut global: GlobalOptions,
) -> Result<GlobalOptions, CommandError> {
    let chosen = global.context.clone().or_else(|| env_var(CONTEXT_ENV_VAR));
    let has_address = global.namesrv.is_some() || has_pass_through_namesrv(noun);
    let overriding = active_namesrv_env_var();
    if !connects_to_cluster(noun) || (chosen.is_none() && (has_address || overriding.is_some())) {
        return Ok(global);
    }
    let all = ContextsFile::read()?;
    let Some(name) = chosen.or_else(|| all.current.clone()) else { return Ok(global) };
    let context = all.find(&name)?.clone();
    match overriding {
        _ if has_address => {}
        // A forgotten variable would silently send the command to another cluster than that of its
        // context.
        Some(variable) => {
            print_note(&format!("{variable} overrides the address of the context {name}"))
        }
        None => {
            global.namesrv = Some(context.namesrv.clone());
            global.namesrv_context = Some(name);
        }
    }
    apply_user(&context, &mut global)?;
    apply_tls(context, &mut global);
    Ok(global)
}

fn apply_user(context: &ConnectionContext, global: &mut GlobalOptions) -> Result<(), CommandError> {
    let explicit_user = global.user.clone().or_else(|| env_var("RINGMQ_USER"));
    // The password is that of the context's user, and of nobody else.
    if context.user.is_none() || (explicit_user.is_some() && explicit_user != context.user) {
        return Ok(());
    }
    global.user.clone_from(&context.user);
    let has_password = global.password_file.is_some()
        || env_var("RINGMQ_PASSWORD_FILE").or_else(|| env_var("RINGMQ_PASSWORD")).is_some();
    if let Some(file) = context.password_file.as_ref().filter(|_| !has_password) {
        check_password_file(file)?;
        global.password_file = Some(file.clone());
    }
    Ok(())
}

fn apply_tls(context: ConnectionContext, global: &mut GlobalOptions) {
    if context.tls_ca.is_none() && context.tls_cert.is_none() {
        return;
    }
    let file = |name| env_var(name).map(PathBuf::from);
    global.tls_ca = global.tls_ca.take().or_else(|| file("RINGMQ_TLS_CA")).or(context.tls_ca);
    // A certificate and its key come from the same place.
    let pairs = [
        (global.tls_cert.take(), global.tls_key.take()),
        (file("RINGMQ_TLS_CERT"), file("RINGMQ_TLS_KEY")),
        (context.tls_cert, context.tls_key),
    ];
    let first = pairs.into_iter().find(|(cert, key)| cert.is_some() || key.is_some());
    (global.tls_cert, global.tls_key) = first.unwrap_or_default();
}

/// Fails if the password file is missing, or if every user of the host can read it.
pub fn check_password_file(file: &Path) -> Result<(), CommandError> {
    let shown = file.display().to_string();
    let metadata = fs::metadata(file).map_err(|error| {
        let message = format!("cannot read the password file {shown}: {error}");
        CommandError::new(
            message,
            "`ringmq context save NAME --password-file FILE` names another one",
        )
    })?;
    #[cfg(unix)]
    let is_public = std::os::unix::fs::MetadataExt::mode(&metadata) & 0o004 != 0;
    #[cfg(not(unix))]
    let is_public = false;
    if !metadata.is_file() {
        let message = format!("the password file {shown} is not a regular file");
        return Err(CommandError::new(message, "without --password-file, commands prompt for it"));
    }
    if is_public {
        return Err(CommandError::new(
            format!("every user of this host can read the password file {shown}"),
            format!("chmod 600 {}", ringmq_inspect::text::shell_quote(&shown)),
        ));
    }
    Ok(())
}

/// The environment variable that gives commands an address, if one is set.
pub fn active_namesrv_env_var() -> Option<&'static str> {
    ["NAMESRV_ADDR", "RINGMQ_NAMESRV_URL"].into_iter().find(|name| env_var(name).is_some())
}

/// Reads an environment variable. An empty one counts as not set, as for the client.
pub fn env_var(name: &str) -> Option<String> {
    let value = env::var_os(name)?.to_string_lossy().into_owned();
    Some(value).filter(|value| !value.trim().is_empty())
}

/// Whether the command connects to a cluster that it does not start itself.
fn connects_to_cluster(noun: &TopLevelCommand) -> bool {
    match noun {
        TopLevelCommand::Context(_) | TopLevelCommand::Generate(_) => false,
        #[cfg(target_os = "linux")]
        TopLevelCommand::Log(verb) => {
            matches!(verb, LogVerb::Repair { .. } | LogVerb::Truncated(_))
        }
        #[cfg(target_os = "linux")]
        TopLevelCommand::Dev(_)
        | TopLevelCommand::Quickstart(_)
        | TopLevelCommand::Namesrv(_)
        | TopLevelCommand::Broker(_)
        | TopLevelCommand::Gateway(_)
        | TopLevelCommand::Tune(_)
        | TopLevelCommand::Config(ConfigVerb::Import { .. }) => false,
        _ => true,
    }
}

/// Whether the address is among options that are passed on unparsed.
fn has_pass_through_namesrv(noun: &TopLevelCommand) -> bool {
    match noun {
        #[cfg(target_os = "linux")]
        TopLevelCommand::Bench(bench) => {
            bench.arguments.iter().any(|word| word.to_string_lossy().starts_with("--namesrv"))
        }
        _ => false,
    }
}

/// The file is beside the client's `client.toml`, in which released clients reject unknown keys.
fn contexts_path() -> Option<PathBuf> {
    let directory = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let configuration = if cfg!(windows) {
        directory("APPDATA")
    } else {
        directory("XDG_CONFIG_HOME").or_else(|| Some(env::home_dir()?.join(".config")))
    };
    Some(configuration?.join("ringmq").join("contexts.toml"))
}

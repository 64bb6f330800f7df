//! Named connections in `ringmq/contexts.toml` of the user's configuration.
//!
//! Invariants:
//! - flags and the environment override a context;
//! - the current context belongs to its address: a command that is given another address does not
//!   read the file, so no user or certificate goes to a cluster that it was not saved for;
//! - the file has no password, and a password file that everybody can read is refused.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::{env, fs};

use serde::{Deserialize, Serialize};

#[cfg(target_os = "linux")]
use ringmq_args::{ConfigVerb, LogVerb};
use ringmq_args::{Global, Noun};
use ringmq_terminal::failure::{Failure, note};

/// The variable that names a context.
pub const VARIABLE: &str = "RINGMQ_CONTEXT";

/// The file.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The context of commands that name neither a context nor an address.
    pub current: Option<String>,
    /// All, by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, Context>,
}

/// How to connect to one cluster. Each field stands for the flag with its name.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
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
    /// Its private key.
    pub tls_key: Option<PathBuf>,
}

impl Contexts {
    /// Reads the file. Without one, there are no contexts.
    pub fn read() -> Result<Contexts, Failure> {
        let Some(path) = path() else { return Ok(Contexts::default()) };
        let fault = |why: String| {
            let advice = "correct or delete the file; a password belongs in a file of its own, \
                          which password_file names";
            Failure::new(format!("cannot read {}: {why}", path.display()), advice)
        };
        let text = match ringmq_service::settings::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| fault(error.to_string()))?,
        };
        toml::from_str(&text).map_err(|error| {
            // The error's own text quotes the line, which may have a password.
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            let line = before.filter(|byte| *byte == b'\n').count() + 1;
            fault(format!("line {line}: {}", error.message()))
        })
    }

    /// Keeps other commands from changing the file until the result is dropped. The lock is on its
    /// directory, because the file is replaced. Where that is not possible, the last change wins.
    pub fn lock() -> Option<fs::File> {
        let path = path()?;
        fs::create_dir_all(path.parent()?).ok()?;
        fs::File::open(path.parent()?).ok().filter(|folder| folder.lock().is_ok())
    }

    /// Replaces the file in one step. Only its owner can read it.
    pub fn write(&self) -> Result<(), Failure> {
        let path = path().ok_or_else(|| {
            Failure::new("there is no directory for contexts", "set HOME or XDG_CONFIG_HOME")
        })?;
        // A link, as into a repository of dotfiles, stays one.
        let path = path.canonicalize().unwrap_or(path);
        let replace = || -> io::Result<()> {
            let folder = path.parent().ok_or(io::ErrorKind::NotFound)?;
            fs::create_dir_all(folder)?;
            let mut file = tempfile::NamedTempFile::new_in(folder)?;
            file.write_all(toml::to_string(self).map_err(io::Error::other)?.as_bytes())?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            Ok(())
        };
        replace().map_err(|error| {
            let message = format!("cannot write {}: {error}", path.display());
            Failure::new(message, "XDG_CONFIG_HOME chooses another directory")
        })
    }

    /// The context with this name.
    pub fn named(&self, name: &str) -> Result<&Context, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            Failure::not_found(
                format!("there is no context {name}"),
                "`ringmq context ls` lists the contexts, `ringmq context save` creates one",
            )
        })
    }
}

/// Fills in what neither flags nor the environment say about the connection.
pub fn apply(noun: &Noun, mut global: Global) -> Result<Global, Failure> {
    let chosen = global.context.clone().or_else(|| variable(VARIABLE));
    let has_address = global.namesrv.is_some() || has_own_address(noun);
    let overriding = address_variable();
    if !connects(noun) || (chosen.is_none() && (has_address || overriding.is_some())) {
        return Ok(global);
    }
    let all = Contexts::read()?;
    let Some(name) = chosen.or_else(|| all.current.clone()) else { return Ok(global) };
    let context = all.named(&name)?.clone();
    match overriding {
        _ if has_address => {}
        // A forgotten variable sends the command to another cluster than the one that it names.
        Some(variable) => note(&format!("{variable} overrides the address of the context {name}")),
        None => {
            global.namesrv = Some(context.namesrv.clone());
            global.namesrv_context = Some(name);
        }
    }
    apply_user(&context, &mut global)?;
    apply_tls(context, &mut global);
    Ok(global)
}

fn apply_user(context: &Context, global: &mut Global) -> Result<(), Failure> {
    let named = global.user.clone().or_else(|| variable("RINGMQ_USER"));
    // The password is that of the context's user, and of nobody else.
    if context.user.is_none() || (named.is_some() && named != context.user) {
        return Ok(());
    }
    global.user.clone_from(&context.user);
    let has_password = global.password_file.is_some()
        || variable("RINGMQ_PASSWORD_FILE").or_else(|| variable("RINGMQ_PASSWORD")).is_some();
    if let Some(file) = context.password_file.as_ref().filter(|_| !has_password) {
        check_private(file)?;
        global.password_file = Some(file.clone());
    }
    Ok(())
}

fn apply_tls(context: Context, global: &mut Global) {
    if context.tls_ca.is_none() && context.tls_cert.is_none() {
        return;
    }
    let file = |name| variable(name).map(PathBuf::from);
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
pub fn check_private(file: &Path) -> Result<(), Failure> {
    let shown = file.display().to_string();
    let metadata = fs::metadata(file).map_err(|error| {
        let message = format!("cannot read the password file {shown}: {error}");
        Failure::new(message, "`ringmq context save NAME --password-file FILE` names another one")
    })?;
    #[cfg(unix)]
    let is_public = std::os::unix::fs::MetadataExt::mode(&metadata) & 0o004 != 0;
    #[cfg(not(unix))]
    let is_public = false;
    if !metadata.is_file() {
        let message = format!("the password file {shown} is not a regular file");
        return Err(Failure::new(message, "without --password-file, commands prompt for it"));
    }
    if is_public {
        return Err(Failure::new(
            format!("every user of this host can read the password file {shown}"),
            format!("chmod 600 {}", ringmq_inspect::text::quoted(&shown)),
        ));
    }
    Ok(())
}

/// The variable of the environment that gives commands an address, if one is set.
pub fn address_variable() -> Option<&'static str> {
    ["NAMESRV_ADDR", "RINGMQ_NAMESRV_URL"].into_iter().find(|name| variable(name).is_some())
}

/// A variable of the environment. An empty one counts as not set, as for the client.
pub fn variable(name: &str) -> Option<String> {
    let value = env::var_os(name)?.to_string_lossy().into_owned();
    Some(value).filter(|value| !value.trim().is_empty())
}

/// Whether the command connects to a cluster that it does not start itself.
fn connects(noun: &Noun) -> bool {
    match noun {
        Noun::Context(_) | Noun::Generate(_) => false,
        #[cfg(target_os = "linux")]
        Noun::Log(verb) => matches!(verb, LogVerb::Repair { .. } | LogVerb::Truncated(_)),
        #[cfg(target_os = "linux")]
        Noun::Dev(_)
        | Noun::Quickstart(_)
        | Noun::Namesrv(_)
        | Noun::Broker(_)
        | Noun::Gateway(_)
        | Noun::Tune(_)
        | Noun::Config(ConfigVerb::Import { .. }) => false,
        _ => true,
    }
}

/// Whether the address is among options that are passed on unparsed.
fn has_own_address(noun: &Noun) -> bool {
    match noun {
        #[cfg(target_os = "linux")]
        Noun::Bench(bench) => {
            bench.arguments.iter().any(|word| word.to_string_lossy().starts_with("--namesrv"))
        }
        _ => false,
    }
}

/// The file is beside the client's `client.toml`, in which released clients refuse further keys.
fn path() -> Option<PathBuf> {
    let folder = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let configuration = if cfg!(windows) {
        folder("APPDATA")
    } else {
        folder("XDG_CONFIG_HOME").or_else(|| Some(env::home_dir()?.join(".config")))
    };
    Some(configuration?.join("ringmq").join("contexts.toml"))
}

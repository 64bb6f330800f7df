//! `context`: saves, lists, selects and deletes named connections.

use std::path::{Path, PathBuf};

use ringmq_args::{ContextVerb, GlobalOptions};
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::{self, ListColumn, value_or_dash};
use serde::Serialize;

use crate::contexts::{self, ConnectionContext, ContextsFile};

#[derive(Serialize)]
struct ContextRow {
    name: String,
    current: bool,
    #[serde(flatten)]
    context: ConnectionContext,
}

const COLUMNS: &[ListColumn<ContextRow>] = &[
    ListColumn::text("CONTEXT", |row: &ContextRow| {
        format!("{}{}", row.name, if row.current { "*" } else { "" })
    }),
    ListColumn::text("NAME SERVERS", |row: &ContextRow| row.context.namesrv.clone()),
    ListColumn::text("USER", |row: &ContextRow| value_or_dash(row.context.user.as_ref())),
    ListColumn::text("CA", |row: &ContextRow| path_or_dash(row.context.tls_ca.as_deref())),
    ListColumn::text("PASSWORD FILE", |row: &ContextRow| {
        path_or_dash(row.context.password_file.as_deref())
    })
    .wide(),
    ListColumn::text("CERTIFICATE", |row: &ContextRow| {
        path_or_dash(row.context.tls_cert.as_deref())
    })
    .wide(),
    ListColumn::text("KEY", |row: &ContextRow| path_or_dash(row.context.tls_key.as_deref())).wide(),
];

fn path_or_dash(path: Option<&Path>) -> String {
    value_or_dash(path.map(Path::display))
}

/// Runs `ringmq context`.
pub fn run(verb: &ContextVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    let _lock = (!matches!(verb, ContextVerb::Ls)).then(ContextsFile::lock);
    let mut all = ContextsFile::read()?;
    let summary = match verb {
        ContextVerb::Ls => return ls(all, global),
        ContextVerb::Save { name, select } => {
            let context = updated_context(name, all.contexts.remove(name), global)?;
            all.contexts.insert(name.clone(), context);
            if *select {
                all.current = Some(name.clone());
            }
            format!("saved {name}{}", if *select { ", and using it" } else { "" })
        }
        ContextVerb::Use { name: Some(name), .. } => {
            let summary = format!("using {name}: {}", all.find(name)?.namesrv);
            all.current = Some(name.clone());
            summary
        }
        ContextVerb::Use { name: None, .. } => {
            all.current = None;
            "using no context".to_owned()
        }
        ContextVerb::Rm { name } => {
            all.find(name)?;
            all.contexts.remove(name);
            let was_current = all.current.take_if(|current| current == name).is_some();
            format!("deleted {name}{}", if was_current { "; using no context" } else { "" })
        }
    };
    all.write()?;
    global.print_status(summary);
    warn_if_overridden(&all);
    Ok(())
}

fn ls(all: ContextsFile, global: &GlobalOptions) -> Result<(), CommandError> {
    warn_if_overridden(&all);
    let ContextsFile { current, contexts } = all;
    let row =
        |(name, context)| ContextRow { current: current.as_ref() == Some(&name), name, context };
    let rows: Vec<ContextRow> = contexts.into_iter().map(row).collect();
    output::list(global.output, "contexts", &rows, COLUMNS)
}

/// Warns if an environment variable overrides the current context.
fn warn_if_overridden(all: &ContextsFile) {
    let Some(current) = &all.current else { return };
    let other = contexts::env_var(contexts::CONTEXT_ENV_VAR).filter(|name| name != current);
    if let Some(variable) =
        other.map(|_| contexts::CONTEXT_ENV_VAR).or_else(contexts::active_namesrv_env_var)
    {
        print_note(&format!("commands do not use the context {current} while {variable} is set"));
    }
}

/// Returns the context updated with the flags of this command. The environment is not saved.
fn updated_context(
    name: &str,
    before: Option<ConnectionContext>,
    global: &GlobalOptions,
) -> Result<ConnectionContext, CommandError> {
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c)) {
        let message = format!("{name:?} cannot be the name of a context");
        return Err(CommandError::usage(message, "use letters, digits, -, _ and ."));
    }
    let mut context = before.unwrap_or_default();
    context.namesrv = global.namesrv.clone().unwrap_or(context.namesrv);
    let addresses: Vec<&str> = ringmq_addresses::split(&context.namesrv).collect();
    let is_list = !addresses.is_empty() && addresses.into_iter().all(ringmq_addresses::is_address);
    if !is_list && !ringmq_addresses::is_url(&context.namesrv) {
        let message = format!("the context {name} needs the address of its name servers");
        return Err(CommandError::usage(message, "add --namesrv HOST:PORT, as in 127.0.0.1:9876"));
    }
    if global.user.is_some() && global.user != context.user {
        (context.user, context.password_file) = (global.user.clone(), None);
    }
    if let Some(file) = &global.password_file {
        if context.user.is_none() {
            let message = "--password-file needs the name of a user";
            return Err(CommandError::usage(message, "add --user NAME"));
        }
        contexts::check_password_file(file)?;
    }
    for (saved, flag) in [
        (&mut context.password_file, &global.password_file),
        (&mut context.tls_cert, &global.tls_cert),
        (&mut context.tls_key, &global.tls_key),
    ] {
        if let Some(file) = flag {
            *saved = Some(absolute_existing(file)?);
        }
    }
    match &global.tls_ca {
        Some(word) if word == Path::new("system") => context.tls_ca = Some(word.clone()),
        Some(file) => context.tls_ca = Some(absolute_existing(file)?),
        None => {}
    }
    if context.tls_cert.is_some() != context.tls_key.is_some() {
        let message = "a client certificate and its private key belong together";
        return Err(CommandError::usage(message, "give both --tls-cert and --tls-key"));
    }
    Ok(context)
}

/// The absolute path of an existing file. Symbolic links are not resolved, because renewals replace
/// them.
fn absolute_existing(file: &Path) -> Result<PathBuf, CommandError> {
    file.metadata().and_then(|_| std::path::absolute(file)).map_err(|error| {
        CommandError::new(
            format!("cannot read {}: {error}", file.display()),
            "name an existing file",
        )
    })
}

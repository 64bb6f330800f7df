//! `context`: saves, lists, selects and deletes named connections.

use std::path::{Path, PathBuf};

use ringmq_args::{ContextVerb, Global};
use ringmq_terminal::failure::{Failure, note};
use ringmq_terminal::output::{self, Column};
use serde::Serialize;

use crate::contexts::{self, Context, Contexts};

#[derive(Serialize)]
struct Row {
    name: String,
    current: bool,
    #[serde(flatten)]
    context: Context,
}

const COLUMNS: &[Column<Row>] = &[
    Column::text("CONTEXT", |row: &Row| {
        format!("{}{}", row.name, if row.current { "*" } else { "" })
    }),
    Column::text("NAME SERVERS", |row: &Row| row.context.namesrv.clone()),
    Column::text("USER", |row: &Row| row.context.user.clone().unwrap_or_else(|| "-".to_owned())),
    Column::text("CA", |row: &Row| shown(row.context.tls_ca.as_deref())),
    Column::text("PASSWORD FILE", |row: &Row| shown(row.context.password_file.as_deref())).wide(),
    Column::text("CERTIFICATE", |row: &Row| shown(row.context.tls_cert.as_deref())).wide(),
    Column::text("KEY", |row: &Row| shown(row.context.tls_key.as_deref())).wide(),
];

fn shown(path: Option<&Path>) -> String {
    path.map_or_else(|| "-".to_owned(), |path| path.display().to_string())
}

/// Runs `ringmq context`.
pub fn run(verb: &ContextVerb, global: &Global) -> Result<(), Failure> {
    let _lock = (!matches!(verb, ContextVerb::Ls)).then(Contexts::lock);
    let mut all = Contexts::read()?;
    let done = match verb {
        ContextVerb::Ls => return ls(all, global),
        ContextVerb::Save { name, select } => {
            let context = changed(name, all.contexts.remove(name), global)?;
            all.contexts.insert(name.clone(), context);
            if *select {
                all.current = Some(name.clone());
            }
            format!("saved {name}{}", if *select { ", and using it" } else { "" })
        }
        ContextVerb::Use { name: Some(name), .. } => {
            let done = format!("using {name}: {}", all.named(name)?.namesrv);
            all.current = Some(name.clone());
            done
        }
        ContextVerb::Use { name: None, .. } => {
            all.current = None;
            "using no context".to_owned()
        }
        ContextVerb::Rm { name } => {
            all.named(name)?;
            all.contexts.remove(name);
            let was_current = all.current.take_if(|current| current == name).is_some();
            format!("deleted {name}{}", if was_current { "; using no context" } else { "" })
        }
    };
    all.write()?;
    if !global.quiet {
        eprintln!("{done}");
    }
    note_override(&all);
    Ok(())
}

fn ls(all: Contexts, global: &Global) -> Result<(), Failure> {
    note_override(&all);
    let Contexts { current, contexts } = all;
    let row = |(name, context)| Row { current: current.as_ref() == Some(&name), name, context };
    let rows: Vec<Row> = contexts.into_iter().map(row).collect();
    output::list(global.output, "contexts", &rows, COLUMNS)
}

/// Says that commands would not use the current context.
fn note_override(all: &Contexts) {
    let Some(current) = &all.current else { return };
    let other = contexts::variable(contexts::VARIABLE).filter(|name| name != current);
    if let Some(variable) = other.map(|_| contexts::VARIABLE).or_else(contexts::address_variable) {
        note(&format!("commands do not use the context {current} while {variable} is set"));
    }
}

/// The context with the flags of this command. The environment is not saved.
fn changed(name: &str, before: Option<Context>, global: &Global) -> Result<Context, Failure> {
    if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c)) {
        let message = format!("{name:?} cannot be the name of a context");
        return Err(Failure::usage(message, "use letters, digits, -, _ and ."));
    }
    let mut context = before.unwrap_or_default();
    context.namesrv = global.namesrv.clone().unwrap_or(context.namesrv);
    let addresses: Vec<&str> = ringmq_addresses::split(&context.namesrv).collect();
    let is_list = !addresses.is_empty() && addresses.into_iter().all(ringmq_addresses::is_address);
    if !is_list && !ringmq_addresses::is_url(&context.namesrv) {
        let message = format!("the context {name} needs the address of its name servers");
        return Err(Failure::usage(message, "add --namesrv HOST:PORT, as in 127.0.0.1:9876"));
    }
    if global.user.is_some() && global.user != context.user {
        (context.user, context.password_file) = (global.user.clone(), None);
    }
    if let Some(file) = &global.password_file {
        if context.user.is_none() {
            let message = "--password-file needs the name of a user";
            return Err(Failure::usage(message, "add --user NAME"));
        }
        contexts::check_private(file)?;
    }
    for (saved, flag) in [
        (&mut context.password_file, &global.password_file),
        (&mut context.tls_cert, &global.tls_cert),
        (&mut context.tls_key, &global.tls_key),
    ] {
        if let Some(file) = flag {
            *saved = Some(absolute(file)?);
        }
    }
    match &global.tls_ca {
        Some(word) if word == Path::new("system") => context.tls_ca = Some(word.clone()),
        Some(file) => context.tls_ca = Some(absolute(file)?),
        None => {}
    }
    if context.tls_cert.is_some() != context.tls_key.is_some() {
        let message = "a client certificate and its private key belong together";
        return Err(Failure::usage(message, "give both --tls-cert and --tls-key"));
    }
    Ok(context)
}

/// The path of an existing file, from any directory. Links stay, because renewals replace them.
fn absolute(file: &Path) -> Result<PathBuf, Failure> {
    file.metadata().and_then(|_| std::path::absolute(file)).map_err(|error| {
        Failure::new(format!("cannot read {}: {error}", file.display()), "name an existing file")
    })
}

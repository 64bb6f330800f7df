//! `function ls` and `function describe`.

use std::time::Duration;

use ringmq::Function;
use ringmq_args::Global;
use ringmq_args::values::utc;
use ringmq_inspect::functions::{callers, describe as describe_fault};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::{self, Column, Form, age_or_dash, bytes, epoch_ms, milliseconds};
use serde::Serialize;

use crate::admin;
use crate::away::{self, Away};

#[derive(Serialize)]
struct Row {
    name: String,
    sha256: String,
    bytes: u64,
    deployed_ms: u64,
    deployed_by: Option<String>,
    /// `None`: the user may not list clients.
    used_by: Option<Vec<String>>,
    calls: u64,
    matches: u64,
    faults: u64,
    fuel: u64,
    last_fault: Option<String>,
    last_fault_age_ms: Option<u64>,
    missing_on: Vec<String>,
    throttled_on: Vec<String>,
}

const COLUMNS: &[Column<Row>] = &[
    Column::text("FUNCTION", |row: &Row| row.name.clone()),
    Column::text("VERSION", |row: &Row| format!("{:.12}", row.sha256)),
    Column::number("SIZE", |row: &Row| bytes(row.bytes)),
    Column::text("DEPLOYED AT", |row: &Row| utc(row.deployed_ms as i64)).wide(),
    Column::text("BY", |row: &Row| listed(row.deployed_by.as_slice())).wide(),
    Column::number("CALLS", |row: &Row| row.calls.to_string()),
    Column::number("MATCHES", |row: &Row| row.matches.to_string()),
    Column::number("FAULTS", |row: &Row| row.faults.to_string()),
    Column::text("USED BY", used_by),
];

fn listed(names: &[String]) -> String {
    if names.is_empty() { "-".to_owned() } else { output::line(&names.join(", "), 500) }
}

fn used_by(row: &Row) -> String {
    row.used_by.as_deref().map_or("unknown".to_owned(), listed)
}

pub(super) async fn all(global: &Global) -> Result<(), Failure> {
    let (rows, away) = rows(global).await?;
    if global.output == Form::Json {
        return output::json_beside("functions", &rows, away.names(), None);
    }
    for row in rows.iter().filter(|row| !row.missing_on.is_empty()) {
        eprintln!("this version of {} does not run on {}", row.name, listed(&row.missing_on));
    }
    output::list(global.output, "functions", &rows, COLUMNS)
}

pub(super) async fn describe(name: &str, global: &Global) -> Result<(), Failure> {
    let (rows, away) = rows(global).await?;
    let row = rows.iter().find(|row| row.name == name).ok_or_else(|| {
        away.doubt(Failure::not_found(
            format!("there is no function {name}"),
            "`ringmq function ls` lists the functions",
        ))
    })?;
    if global.output == Form::Json {
        return output::json_beside("function", row, away.names(), None);
    }
    let facts = [
        ("function", row.name.clone()),
        ("SHA-256", row.sha256.clone()),
        ("size", bytes(row.bytes)),
        ("deployed at", utc(row.deployed_ms as i64)),
        ("deployed by", listed(row.deployed_by.as_slice())),
        ("used by", used_by(row)),
        ("calls", row.calls.to_string()),
        ("matches", row.matches.to_string()),
        ("fuel per call", (row.fuel / row.calls.max(1)).to_string()),
        ("faults", row.faults.to_string()),
        ("last fault", listed(row.last_fault.as_slice())),
        ("its age", age_or_dash(row.last_fault_age_ms.map(Duration::from_millis))),
        ("missing on", listed(&row.missing_on)),
        ("throttled on", listed(&row.throttled_on)),
    ];
    output::print(&facts.map(|(name, value)| format!("{name:<15}{value}\n")).concat())
}

async fn rows(global: &Global) -> Result<(Vec<Row>, Away), Failure> {
    let admin = admin(global).await?;
    let functions = away::ask(&admin, global, async || admin.functions().await).await?;
    let clients = admin.clients().await.ok();
    let mut callers = clients.as_deref().map(callers);
    let row = |it: Function| {
        let groups = callers.as_mut().map(|all| all.remove(&it.name).unwrap_or_default());
        Row {
            used_by: groups.map(|groups| groups.into_iter().map(str::to_owned).collect()),
            name: it.name,
            sha256: it.sha256,
            bytes: it.bytes,
            deployed_ms: epoch_ms(it.deployed_at),
            deployed_by: it.deployed_by,
            calls: it.calls,
            matches: it.matches,
            faults: it.faults,
            fuel: it.fuel,
            last_fault: it.last_fault.as_ref().map(describe_fault),
            last_fault_age_ms: it.last_fault.map(|fault| milliseconds(fault.ago)),
            missing_on: it.missing_on,
            throttled_on: it.throttled_on,
        }
    };
    let away = Away::anywhere(&admin).await?;
    away.warn("calls there are not counted");
    let rows = functions.into_iter().map(row).collect();
    for name in callers.unwrap_or_default().keys() {
        eprintln!("{name} is not deployed, and consumers wait for it");
    }
    Ok((rows, away))
}

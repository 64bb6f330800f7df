//! `function ls` and `function describe`.

use std::time::Duration;

use ringmq::Function;
use ringmq_args::GlobalOptions;
use ringmq_args::values::format_utc;
use ringmq_inspect::functions::{callers_by_function, describe_fault};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{
    self, ListColumn, OutputFormat, age_or_dash, bytes, epoch_ms, milliseconds,
};
use serde::Serialize;

use crate::connect_admin;
use crate::offline::{self, OfflineBrokers};

#[derive(Serialize)]
struct FunctionRow {
    name: String,
    sha256: String,
    bytes: u64,
    deployed_ms: u64,
    deployed_by: Option<String>,
    /// The groups whose filters call the function; `None` if the user may not list clients.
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

const COLUMNS: &[ListColumn<FunctionRow>] = &[
    ListColumn::text("FUNCTION", |row: &FunctionRow| row.name.clone()),
    ListColumn::text("VERSION", |row: &FunctionRow| format!("{:.12}", row.sha256)),
    ListColumn::number("SIZE", |row: &FunctionRow| bytes(row.bytes)),
    ListColumn::text("DEPLOYED AT", |row: &FunctionRow| format_utc(row.deployed_ms as i64)).wide(),
    ListColumn::text("BY", |row: &FunctionRow| join_or_dash(row.deployed_by.as_slice())).wide(),
    ListColumn::number("CALLS", |row: &FunctionRow| row.calls.to_string()),
    ListColumn::number("MATCHES", |row: &FunctionRow| row.matches.to_string()),
    ListColumn::number("FAULTS", |row: &FunctionRow| row.faults.to_string()),
    ListColumn::text("USED BY", used_by),
];

fn join_or_dash(names: &[String]) -> String {
    output::line_or_dash(Some(&names.join(", ")), 500)
}

fn used_by(row: &FunctionRow) -> String {
    row.used_by.as_deref().map_or("unknown".to_owned(), join_or_dash)
}

pub(super) async fn list_functions(global: &GlobalOptions) -> Result<(), CommandError> {
    let (rows, offline) = function_rows(global).await?;
    if global.output == OutputFormat::Json {
        return output::json_with_offline("functions", &rows, offline.names(), None);
    }
    for row in rows.iter().filter(|row| !row.missing_on.is_empty()) {
        eprintln!("this version of {} does not run on {}", row.name, join_or_dash(&row.missing_on));
    }
    output::list(global.output, "functions", &rows, COLUMNS)
}

pub(super) async fn describe(name: &str, global: &GlobalOptions) -> Result<(), CommandError> {
    let (rows, offline) = function_rows(global).await?;
    let row = rows.iter().find(|row| row.name == name).ok_or_else(|| {
        offline.not_found_to_unreachable(CommandError::not_found(
            format!("there is no function {name}"),
            "`ringmq function ls` lists the functions",
        ))
    })?;
    if global.output == OutputFormat::Json {
        return output::json_with_offline("function", row, offline.names(), None);
    }
    let facts = [
        ("function", row.name.clone()),
        ("SHA-256", row.sha256.clone()),
        ("size", bytes(row.bytes)),
        ("deployed at", format_utc(row.deployed_ms as i64)),
        ("deployed by", join_or_dash(row.deployed_by.as_slice())),
        ("used by", used_by(row)),
        ("calls", row.calls.to_string()),
        ("matches", row.matches.to_string()),
        ("fuel per call", (row.fuel / row.calls.max(1)).to_string()),
        ("faults", row.faults.to_string()),
        ("last fault", join_or_dash(row.last_fault.as_slice())),
        ("its age", age_or_dash(row.last_fault_age_ms.map(Duration::from_millis))),
        ("missing on", join_or_dash(&row.missing_on)),
        ("throttled on", join_or_dash(&row.throttled_on)),
    ];
    output::print(&facts.map(|(name, value)| format!("{name:<15}{value}\n")).concat())
}

async fn function_rows(
    global: &GlobalOptions,
) -> Result<(Vec<FunctionRow>, OfflineBrokers), CommandError> {
    let admin = connect_admin(global).await?;
    let functions =
        offline::query_waiting_out_silent_brokers(&admin, global, async || admin.functions().await)
            .await?;
    let clients = admin.clients().await.ok();
    let mut callers = clients.as_deref().map(callers_by_function);
    let row = |it: Function| {
        let groups = callers.as_mut().map(|all| all.remove(&it.name).unwrap_or_default());
        FunctionRow {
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
    let offline = OfflineBrokers::in_cluster(&admin).await?;
    offline.warn("calls there are not counted");
    let rows = functions.into_iter().map(row).collect();
    for name in callers.unwrap_or_default().keys() {
        eprintln!("{name} is not deployed, and consumers wait for it");
    }
    Ok((rows, offline))
}

//! The list of filter functions.

use super::{Context, Pager, Result, Shown, delayed};
use crate::table::{Cell, Table};
use crate::text;
use ringmq_inspect::functions::callers;

pub(super) async fn show(context: &Context<'_>) -> Result<Shown> {
    let mut functions = context.admin()?.functions().await?;
    let summary = text::counted(functions.len() as u64, "function");
    let pager = Pager::cut(context, &mut functions);
    let heads = [
        ("Function", ""),
        ("Version", "opt"),
        ("Deployed", "opt"),
        ("Used by", "min"),
        ("Calls", "n"),
        ("Matches", "n opt"),
        ("Fuel per call", "n opt"),
        ("Faults", "n"),
        ("Problem", "min"),
    ];
    let mut table = Table::new("functions", &heads);
    let mut callers = callers(&context.cluster.clients);
    for function in functions {
        let groups = callers.remove(&function.name).into_iter().flatten().map(str::to_owned);
        let used_by = if context.cluster.are_clients_known {
            delayed::listed(groups)
        } else {
            "unknown".to_owned()
        };
        let problem = match function.last_fault {
            _ if !function.missing_on.is_empty() => {
                Cell::from(format!("not running on {}", delayed::listed(function.missing_on)))
                    .tone("warn")
            }
            Some(fault) => {
                let link = fault.message.map(|(queue, offset)| context.place(&queue, offset));
                Cell { link, ..Cell::from(fault.reason) }.tone("warn")
            }
            None if !function.throttled_on.is_empty() => {
                Cell::from(format!("throttled on {}", delayed::listed(function.throttled_on)))
            }
            None => Cell::quiet("–"),
        };
        let cells = vec![
            Cell::from(function.name.clone()),
            Cell::quiet(format!("{:.12}", function.sha256)),
            Cell::time(function.deployed_at),
            Cell::from(used_by),
            Cell::count(function.calls),
            Cell::count(function.matches),
            Cell::count(function.fuel / function.calls.max(1)),
            Cell::count(function.faults),
            problem,
        ];
        table.push(function.name, cells);
    }
    table.empty = "No filter functions are deployed.".to_owned();
    delayed::page(context.frame("Functions", "function ls"), summary, table, pager, None)
}

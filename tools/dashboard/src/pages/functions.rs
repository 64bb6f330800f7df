//! The list of filter functions.

use super::{PageContext, PageResponse, Pager, Result, delayed};
use crate::table::{HtmlCell, HtmlTable};
use crate::text;
use ringmq_inspect::functions::callers_by_function;

pub(super) async fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let mut functions = context.admin()?.functions().await?;
    let summary = text::pluralize(functions.len() as u64, "function");
    let pager = Pager::paginate(context, &mut functions);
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
    let mut table = HtmlTable::new("functions", &heads);
    let mut callers = callers_by_function(&context.cluster.clients);
    for function in functions {
        let groups = callers.remove(&function.name).into_iter().flatten().map(str::to_owned);
        let used_by = if context.cluster.are_clients_known {
            delayed::abbreviate_list(groups)
        } else {
            "unknown".to_owned()
        };
        let problem = match function.last_fault {
            _ if !function.missing_on.is_empty() => HtmlCell::from(format!(
                "not running on {}",
                delayed::abbreviate_list(function.missing_on)
            ))
            .tone("warn"),
            Some(fault) => {
                let link = fault.message.map(|(queue, offset)| context.offset_link(&queue, offset));
                HtmlCell { link, ..HtmlCell::from(fault.reason) }.tone("warn")
            }
            None if !function.throttled_on.is_empty() => HtmlCell::from(format!(
                "throttled on {}",
                delayed::abbreviate_list(function.throttled_on)
            )),
            None => HtmlCell::muted("–"),
        };
        let cells = vec![
            HtmlCell::from(function.name.clone()),
            HtmlCell::muted(format!("{:.12}", function.sha256)),
            HtmlCell::time(function.deployed_at),
            HtmlCell::from(used_by),
            HtmlCell::count(function.calls),
            HtmlCell::count(function.matches),
            HtmlCell::count(function.fuel / function.calls.max(1)),
            HtmlCell::count(function.faults),
            problem,
        ];
        table.push(function.name, cells);
    }
    table.empty = "No filter functions are deployed.".to_owned();
    delayed::table_page(context.layout("Functions", "function ls"), summary, table, pager, None)
}

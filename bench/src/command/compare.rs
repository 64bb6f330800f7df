//! `compare`: result B against result A. Exit code 1 for a regression, 2 if they cannot be
//! compared.

use ringmq_load::json::write_json;

use super::usage::UsageError;
use crate::args::CompareArgs as Args;
use crate::compare::{ChangeVerdict, ComparisonSide, RunComparison};
use crate::html;
use crate::outcome::PAGE_FILE;

pub(super) fn run(args: &Args) -> anyhow::Result<u8> {
    let before = ComparisonSide::read(&args.before)?;
    let after = ComparisonSide::read(&args.after)?;
    let mut mismatches = before.parameter_differences(&after);
    mismatches.extend(before.invalid_runs());
    mismatches.extend(after.invalid_runs());
    if !mismatches.is_empty() && !args.force {
        let list: String = mismatches.iter().map(|reason| format!("\n  {reason}")).collect();
        let text = format!("these results cannot be compared (--force does it anyway):{list}");
        return Err(UsageError(text).into());
    }
    let comparison = RunComparison::new(&before, &after, args.tolerance);
    if comparison.rows.is_empty() {
        return Err(UsageError("the results have no metric in common".to_owned()).into());
    }
    let list = |names: &[String]| names.join(", ");
    println!("A  {}\nB  {}\n", list(&comparison.before), list(&comparison.after));
    println!("{}", comparison.table());
    println!("resampled: {}; tolerance {:.1} %", comparison.resampled, args.tolerance * 100.0);
    for reason in &mismatches {
        println!("forced though they differ: {reason}");
    }
    for remark in &comparison.remarks {
        println!("note: {remark}");
    }
    let worse: Vec<&str> = comparison
        .rows
        .iter()
        .filter(|row| row.judgement == ChangeVerdict::Regression)
        .map(|row| row.figure.as_str())
        .collect();
    if comparison.rows.iter().all(|row| row.judgement == ChangeVerdict::NotJudged) {
        println!("nothing was judged: the runs have too few samples");
    } else if worse.is_empty() {
        println!("no regression");
    } else {
        println!("regression: {}", worse.join(", "));
    }
    if let Some(directory) = &args.out {
        write_json(directory, "compare.json", &comparison)?;
        std::fs::write(
            directory.join(PAGE_FILE),
            html::compare_page(&comparison, &before, &after)?,
        )?;
        eprintln!("wrote {}", directory.join(PAGE_FILE).display());
    }
    Ok(u8::from(comparison.regression))
}

//! `log promote`: shows up to when a learner's log is complete, and makes its directory a master's.

use ringmq_args::values::format_utc;
use ringmq_args::{GlobalOptions, PromoteLearnerArgs};
use ringmq_broker::{LearnerPromotion, PromotedShard};
use ringmq_offline::directory::LogDirectory;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, ListColumn, OutputFormat, bytes};

use super::{failure, reporter};

const MANUAL: &str = "see docs/operating/second-site.md#lose-the-first-site";

const COLUMNS: &[ListColumn<PromotedShard>] = &[
    ListColumn::number("SHARD", |row: &PromotedShard| row.shard.to_string()),
    ListColumn::text("COMPLETE UNTIL", |row: &PromotedShard| format_utc(row.complete_until_ms)),
    ListColumn::text("NEWEST RECORD", |row: &PromotedShard| {
        output::value_or_dash(row.newest_record_ms.map(format_utc))
    }),
    ListColumn::text("LAST CONTACT", |row: &PromotedShard| format_utc(row.last_contact_ms)),
    ListColumn::number("LAG THEN", |row: &PromotedShard| bytes(row.lag_bytes)),
    ListColumn::number("END", |row: &PromotedShard| row.end.to_string()).wide(),
];

pub(super) fn run(args: &PromoteLearnerArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let dir = args.dir.display();
    if LogDirectory::find(&args.dir, reporter(global)).map_err(failure)?.is_open_by_broker {
        let message = format!("a running broker has {dir} open");
        return Err(CommandError::new(message, "stop the learner, and repeat the command"));
    }
    let mut promotion = LearnerPromotion::plan(&args.dir)
        .map_err(|error| CommandError::new(format!("{error:#}"), MANUAL))?;
    let was_finished = promotion.is_finished();
    if args.accept_loss {
        let advice = "remove the cause, and repeat the command: no broker starts there until then";
        promotion.apply().map_err(|error| CommandError::new(format!("{error:#}"), advice))?;
    }
    print_report(&promotion, global)?;
    if !was_finished {
        warn_about_first_site(&promotion);
    }
    if !promotion.is_finished() {
        let time = format_utc(promotion.report.complete_until_ms);
        return Err(CommandError::new(
            format!("a promotion gives up what was acknowledged since {time} and is not here"),
            "if the first site will not return, repeat this with --accept-loss",
        ));
    }
    match was_finished {
        _ if global.quiet => {}
        true => eprintln!("{dir} was already promoted; nothing has changed"),
        false => eprintln!(
            "promoted {dir}: start its broker without `role`, with `broker_id = 0` and this site's \
             name servers"
        ),
    }
    Ok(())
}

fn print_report(promotion: &LearnerPromotion, global: &GlobalOptions) -> Result<(), CommandError> {
    let report = &promotion.report;
    if global.output == OutputFormat::Json {
        let mut document = serde_json::json!(report);
        document["schema"] = output::SCHEMA.into();
        document["promoted"] = promotion.is_finished().into();
        document["running_slaves"] = promotion.running_slaves.clone().into();
        return output::print(&format!("{document:#}\n"));
    }
    let mut text = output::table(global.output, &report.shards, COLUMNS);
    for moved in &report.moves {
        let (target, time) = (&moved.target, format_utc(moved.last_step_ms));
        text +=
            &format!("a queue moved to {target} at {time}: {target} must be complete until then\n");
    }
    let has_none =
        report.moves.is_empty() && report.shards.iter().all(|it| it.partial_change_ms.is_none());
    if let Some(since_ms) = report.moves_since_ms.filter(|_| has_none) {
        text += &format!("no queue has moved away since {}\n", format_utc(since_ms));
    }
    for shard in &report.shards {
        let Some(time) = shard.partial_change_ms.map(format_utc) else { continue };
        text += &format!(
            "shard {} has a deletion or move of {time} that shard 0 may lack: look for its \
             messages with `ringmq trash ls` after the start\n",
            shard.shard
        );
    }
    let (broker, time) = (&report.broker, format_utc(report.complete_until_ms));
    text += &format!("{broker} is complete until {time}; later messages and offsets may be lost\n");
    output::print(&text)
}

/// These are printed with `--quiet` too, because two masters would accept different messages.
fn warn_about_first_site(promotion: &LearnerPromotion) {
    for replica in &promotion.unreachable_replicas {
        eprintln!("not reached: {replica}");
    }
    for slave in &promotion.running_slaves {
        eprintln!(
            "warning: the slave at {slave} responds. It may have newer messages, and may become the \
             master: fail over to it instead, or stop it"
        );
    }
    eprintln!(
        "warning: a promotion cannot fence a first site that is only cut off. Make sure that its \
         brokers stay stopped, or that no client reaches them"
    );
}

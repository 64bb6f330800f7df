//! `dlq retry` and `dlq rm`: after either, a dead letter is handled.
//!
//! Invariant: a command that left dead letters unhandled, also on an offline broker, does not exit
//! with 0. It is always safe to repeat.

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::stream::{self, StreamExt as _};
use indicatif::ProgressBar;
use ringmq::{Admin, Client, DeadLetters, ErrorKind, Queue, Record};
use ringmq_args::{DlqSelectionArgs, GlobalOptions};
use ringmq_inspect::text::shell_quote;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, OutputFormat, count};
use serde::Serialize;

use super::super::consume::MissedMessageLog;
use super::super::offline::OfflineBrokers;
use super::{locate_dead_letters, progress_bar, select_dead_letters};

/// Number of dead letters that are read, and then retried, at a time.
const RETRY_BATCH: usize = 32;

#[derive(Default, Serialize)]
struct RetryOrDiscardSummary<'a> {
    group: &'a str,
    messages: u64,
    /// Dead letters that had already been retried or discarded.
    already_handled: u64,
    failed: u64,
    #[serde(skip)]
    first_failure: Option<ringmq::Error>,
}

pub(super) async fn retry(
    args: &DlqSelectionArgs,
    client: &Client,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let admin = client.admin();
    let mut outcome = RetryOrDiscardSummary::new(args);
    if !args.all {
        let dead_letters =
            select_dead_letters(args, client, global, &MissedMessageLog::default()).await?;
        let dead_letters: Vec<Record> =
            dead_letters.into_iter().map(|(dead_letter, _)| dead_letter).collect();
        let result = outcome.retry(&admin, &dead_letters).await;
        return outcome.print_summary("retried", global).and(result).and(outcome.into_result(None));
    }
    let (queues, offline_brokers) = locate_dead_letters(&admin, &args.group, global).await?;
    let bar = progress_bar(queues.iter().map(DeadLetters::count).sum(), "retried", global.quiet);
    let retrying = async {
        for dead_letters in &queues {
            for offsets in &dead_letters.unhandled {
                outcome
                    .retry_range(&admin, &dead_letters.stats.queue, offsets.clone(), &bar)
                    .await?;
            }
        }
        Ok(())
    };
    let result = retrying.await;
    bar.finish_and_clear();
    outcome
        .print_summary("retried", global)
        .and(result)
        .and(outcome.into_result(Some(&offline_brokers)))
}

pub(super) async fn rm(
    args: &DlqSelectionArgs,
    client: &Client,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let admin = client.admin();
    let mut outcome = RetryOrDiscardSummary::new(args);
    let mut queues: BTreeMap<Queue, Vec<Range<u64>>> = BTreeMap::new();
    let mut offline_brokers = None;
    if args.all {
        let (found, offline) = locate_dead_letters(&admin, &args.group, global).await?;
        queues.extend(
            found
                .into_iter()
                .map(|dead_letters| (dead_letters.stats.queue, dead_letters.unhandled)),
        );
        offline_brokers = Some(offline);
    } else {
        for (dead_letter, is_handled) in
            select_dead_letters(args, client, global, &MissedMessageLog::default()).await?
        {
            outcome.already_handled += u64::from(is_handled);
            let offsets = (!is_handled).then(|| dead_letter.offset()..dead_letter.offset() + 1);
            queues.entry(dead_letter.queue().clone()).or_default().extend(offsets);
        }
    }
    let dead_letters: u64 =
        queues.values().flatten().map(|offsets| offsets.end - offsets.start).sum();
    if dead_letters > 0 {
        let effect = format!("discards {} of {}", count(dead_letters, "dead letter"), args.group);
        confirm::require_confirmation(&effect, global.yes)?;
    }
    let discarding = async {
        for (queue, offsets) in &queues {
            outcome.messages += admin.discard_dead_letters(queue, offsets).await?;
        }
        Ok(())
    };
    let result = discarding.await;
    outcome
        .print_summary("discarded", global)
        .and(result)
        .and(outcome.into_result(offline_brokers.as_ref()))
}

impl RetryOrDiscardSummary<'_> {
    fn new(args: &DlqSelectionArgs) -> RetryOrDiscardSummary<'_> {
        RetryOrDiscardSummary { group: &args.group, ..RetryOrDiscardSummary::default() }
    }

    async fn retry_range(
        &mut self,
        admin: &Admin,
        queue: &Queue,
        mut offsets: Range<u64>,
        bar: &ProgressBar,
    ) -> Result<(), CommandError> {
        while !offsets.is_empty() {
            let next = match admin.pull(queue, offsets.start, RETRY_BATCH).await {
                Ok(mut pulled) => {
                    pulled.records.retain(|dead_letter| offsets.contains(&dead_letter.offset()));
                    self.retry(admin, &pulled.records).await?;
                    pulled.next_offset
                }
                Err(error) => {
                    let Some(corrupt) = error.corrupt_offsets() else { return Err(error.into()) };
                    self.failed += corrupt.end.min(offsets.end).saturating_sub(offsets.start);
                    self.first_failure.get_or_insert(error);
                    corrupt.end
                }
            };
            if next <= offsets.start {
                let text =
                    format!("{queue} has no dead letter at offset {} any more", offsets.start);
                return Err(CommandError::new(text, "repeat the command"));
            }
            bar.inc(next.min(offsets.end) - offsets.start);
            offsets.start = next;
        }
        Ok(())
    }

    /// A dead letter that cannot be redelivered does not stop the others. Any other error does.
    async fn retry(&mut self, admin: &Admin, dead_letters: &[Record]) -> Result<(), CommandError> {
        let retrying = dead_letters.iter().map(|dead_letter| admin.retry_dead_letter(dead_letter));
        let mut first_error = Ok(());
        for result in stream::iter(retrying).buffered(RETRY_BATCH).collect::<Vec<_>>().await {
            match result {
                Ok(true) => self.messages += 1,
                Ok(false) => self.already_handled += 1,
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    self.failed += 1;
                    self.first_failure.get_or_insert(error);
                }
                Err(error) => {
                    self.failed += 1;
                    first_error = first_error.and(Err(error.into()));
                }
            }
        }
        first_error
    }

    fn print_summary(
        &self,
        verb: &'static str,
        global: &GlobalOptions,
    ) -> Result<(), CommandError> {
        if global.output == OutputFormat::Json {
            return output::json(verb, self);
        }
        let skipped = match self.already_handled {
            0 => String::new(),
            handled => format!("; skipped {handled} that had been handled"),
        };
        global
            .print_status(format_args!("{verb} {}{skipped}", count(self.messages, "dead letter")));
        Ok(())
    }

    fn into_result(self, offline_brokers: Option<&OfflineBrokers>) -> Result<(), CommandError> {
        let group = shell_quote(self.group);
        if let Some(error) = self.first_failure {
            let failed = count(self.failed, "dead letter");
            let cause = CommandError::from(error).message;
            return Err(CommandError::new(
                format!("{failed} could not be retried; the first: {cause}"),
                format!(
                    "`ringmq dlq export {group}` saves them, `ringmq dlq rm {group} --all` discards \
                     them, and `ringmq dlq resend {group} --all` sends them to their topic, where \
                     every other group gets them again too"
                ),
            ));
        }
        match offline_brokers.map(OfflineBrokers::names) {
            None | Some([]) => Ok(()),
            Some(names) => Err(CommandError::unreachable(
                format!("dead letters on offline brokers are left: {}", names.join(", ")),
                "repeat the command when all brokers are back",
            )),
        }
    }
}

//! `dlq retry` and `dlq rm`: after either, a dead letter is handled.
//!
//! Invariant: a command that left letters unhandled, also on an offline broker, does not exit with 0.
//! It is always safe to repeat.

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::stream::{self, StreamExt as _};
use indicatif::ProgressBar;
use ringmq::{Admin, Client, DeadLetters, ErrorKind, Queue, Record};
use ringmq_args::{Chosen, Global};
use ringmq_inspect::text::quoted;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{Exit, Failure};
use ringmq_terminal::output::{self, Form, count};
use serde::Serialize;

use super::super::away::Away;
use super::super::consume::Losses;
use super::{bar, chosen, find};

/// Letters that are read, and then retried, at a time.
const AT_ONCE: usize = 32;

#[derive(Serialize)]
struct Outcome<'a> {
    group: &'a str,
    messages: u64,
    /// They had been retried or discarded.
    already_handled: u64,
    failed: u64,
    #[serde(skip)]
    first_failure: Option<ringmq::Error>,
}

pub(super) async fn retry(args: &Chosen, client: &Client, global: &Global) -> Result<(), Failure> {
    let (admin, mut outcome) = (client.admin(), Outcome::of(args));
    if !args.all {
        let letters = chosen(args, client, global, &Losses::default()).await?;
        let letters: Vec<Record> = letters.into_iter().map(|(letter, _)| letter).collect();
        let done = outcome.retry(&admin, &letters).await;
        return outcome.show("retried", global).and(done).and(outcome.end(None));
    }
    let (queues, away) = find(&admin, &args.group, global).await?;
    let bar = bar(queues.iter().map(DeadLetters::count).sum(), "retried", global.quiet);
    let retrying = async {
        for letters in &queues {
            for offsets in &letters.unhandled {
                outcome.retry_range(&admin, &letters.stats.queue, offsets.clone(), &bar).await?;
            }
        }
        Ok(())
    };
    let done = retrying.await;
    bar.finish_and_clear();
    outcome.show("retried", global).and(done).and(outcome.end(Some(&away)))
}

pub(super) async fn rm(args: &Chosen, client: &Client, global: &Global) -> Result<(), Failure> {
    let (admin, mut outcome) = (client.admin(), Outcome::of(args));
    let mut queues: BTreeMap<Queue, Vec<Range<u64>>> = BTreeMap::new();
    let mut away = None;
    if args.all {
        let (found, offline) = find(&admin, &args.group, global).await?;
        queues.extend(found.into_iter().map(|letters| (letters.stats.queue, letters.unhandled)));
        away = Some(offline);
    } else {
        for (letter, is_handled) in chosen(args, client, global, &Losses::default()).await? {
            outcome.already_handled += u64::from(is_handled);
            let offsets = (!is_handled).then(|| letter.offset()..letter.offset() + 1);
            queues.entry(letter.queue().clone()).or_default().extend(offsets);
        }
    }
    let letters: u64 = queues.values().flatten().map(|offsets| offsets.end - offsets.start).sum();
    if letters > 0 {
        let effect = format!("discards {} of {}", count(letters, "dead letter"), args.group);
        confirm::destructive(&effect, global.yes)?;
    }
    let discarding = async {
        for (queue, offsets) in &queues {
            outcome.messages += admin.discard_dead_letters(queue, offsets).await?;
        }
        Ok(())
    };
    let done = discarding.await;
    outcome.show("discarded", global).and(done).and(outcome.end(away.as_ref()))
}

impl Outcome<'_> {
    fn of(args: &Chosen) -> Outcome<'_> {
        let group = &args.group;
        Outcome { group, messages: 0, already_handled: 0, failed: 0, first_failure: None }
    }

    async fn retry_range(
        &mut self,
        admin: &Admin,
        queue: &Queue,
        mut offsets: Range<u64>,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        while !offsets.is_empty() {
            let next = match admin.pull(queue, offsets.start, AT_ONCE).await {
                Ok(mut pulled) => {
                    pulled.records.retain(|letter| offsets.contains(&letter.offset()));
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
                return Err(Failure::new(text, "repeat the command"));
            }
            bar.inc(next.min(offsets.end) - offsets.start);
            offsets.start = next;
        }
        Ok(())
    }

    /// A letter that cannot be redelivered does not stop the others. Any other error does.
    async fn retry(&mut self, admin: &Admin, letters: &[Record]) -> Result<(), Failure> {
        let retrying = letters.iter().map(|letter| admin.retry_dead_letter(letter));
        let mut ended = Ok(());
        for result in stream::iter(retrying).buffered(AT_ONCE).collect::<Vec<_>>().await {
            match result {
                Ok(true) => self.messages += 1,
                Ok(false) => self.already_handled += 1,
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    self.failed += 1;
                    self.first_failure.get_or_insert(error);
                }
                Err(error) => {
                    self.failed += 1;
                    ended = ended.and(Err(error.into()));
                }
            }
        }
        ended
    }

    fn show(&self, verb: &'static str, global: &Global) -> Result<(), Failure> {
        if global.output == Form::Json {
            return output::json(verb, self);
        }
        if !global.quiet {
            let skipped = match self.already_handled {
                0 => String::new(),
                handled => format!("; skipped {handled} that had been handled"),
            };
            eprintln!("{verb} {}{skipped}", count(self.messages, "dead letter"));
        }
        Ok(())
    }

    fn end(self, away: Option<&Away>) -> Result<(), Failure> {
        let group = quoted(self.group);
        if let Some(error) = self.first_failure {
            let (failed, cause) = (count(self.failed, "dead letter"), Failure::from(error).message);
            return Err(Failure::new(
                format!("{failed} could not be retried; the first: {cause}"),
                format!(
                    "`ringmq dlq export {group}` saves them, `ringmq dlq rm {group} --all` discards \
                     them, and `ringmq dlq resend {group} --all` sends them to their topic, where \
                     every other group gets them again too"
                ),
            ));
        }
        match away.map(Away::names) {
            None | Some([]) => Ok(()),
            Some(names) => Err(Failure {
                exit: Exit::Unreachable,
                message: format!("dead letters on offline brokers are left: {}", names.join(", ")),
                advice: "repeat the command when all brokers are back".to_owned(),
            }),
        }
    }
}

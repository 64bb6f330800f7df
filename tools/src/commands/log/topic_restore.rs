//! `topic restore --from`: restores topics from copies of data directories, or from restore points.
//!
//! Invariants:
//! - the copies are only read;
//! - every queue has a source, and every message is read and checked once, before the cluster is
//!   changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use ringmq::gateway::{QueueRestore, TopicRestore, send_restore_run};
use ringmq::{Admin, Queue, RestoredQueue};
use ringmq_args::{GlobalOptions, TopicRestoreArgs};
use ringmq_commands::restore::{explain, print_result};
use ringmq_commands::{block_on_command, connect_admin};
use ringmq_core::moves::{
    MoveError, MoverTransport, RestoreBrokers, RestorePlan, RestoreTarget, SavedTopic,
};
use ringmq_core::peer::QueueId;
use ringmq_offline::BrokerCopy;
use ringmq_offline::backup::{DownloadDirectory, StoreUrl};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::places::OriginalQueueId;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::count;

use super::live_queue::read_live_queues;
use super::{backup, failure, reporter};

/// Carries the core's imports over the client's connections.
struct AdminTransport<'a> {
    admin: &'a Admin,
    started: Instant,
}

pub(crate) fn run(args: TopicRestoreArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    if args.at.is_some() && args.from.iter().all(|it| StoreUrl::from_argument(it).is_none()) {
        return Err(CommandError::usage("--at needs a URL", "a directory has one state"));
    }
    let subject = args.topic.as_deref().unwrap_or("all topics");
    let mut downloads = Vec::new();
    let mut copies: Vec<BrokerCopy> = Vec::new();
    for mut source in args.from.clone() {
        if let Some(url) = StoreUrl::from_argument(&source) {
            let parent = args.download_dir.as_deref().unwrap_or(Path::new("."));
            let download = DownloadDirectory::open(parent, &url, subject, reporter(global))
                .map_err(failure)?;
            source = download.data_dir();
            backup::download(&url, &args.access, args.at, &source, global)?;
            downloads.push(download);
        }
        let copy = BrokerCopy::read(&source, reporter(global)).map_err(failure)?;
        if copies.iter().any(|it| it.broker == copy.broker) {
            let message = format!("two sources are copies of {}", copy.broker);
            return Err(CommandError::usage(message, "name one replica of each broker"));
        }
        copies.push(copy);
    }
    let Some(topic) = args.topic.as_deref() else {
        return block_on_command(append_all_topics(&args, &copies, global));
    };
    let backups: Result<Vec<_>, _> = copies.iter().map(|it| it.topic(topic)).collect();
    let backups = backups.map_err(failure)?;
    block_on_command(async {
        let admin = connect_admin(global).await?;
        let restored = restore_topic(&args, topic, backups, &admin, global).await?;
        print_result(&args, topic, &restored, global)
    })
}

/// A topic that is refused does not hold up the others.
async fn append_all_topics(
    args: &TopicRestoreArgs,
    copies: &[BrokerCopy],
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    let topics = BTreeSet::from_iter(copies.iter().flat_map(BrokerCopy::application_topics));
    let all = count(topics.len() as u64, "topic");
    let effect = format!("adds the saved messages of {all} after the newer ones");
    confirm::require_confirmation(&effect, global.yes)?;
    let (mut restored, mut failed) = (Vec::new(), Vec::new());
    for topic in &topics {
        let backups = copies.iter().filter_map(|it| it.topic(topic).ok()).collect();
        match restore_topic(args, topic, backups, &admin, global).await {
            Ok(queues) => restored.extend(queues),
            Err(error) => {
                error.print(global.quiet);
                failed.push(topic.as_str());
            }
        }
    }
    let done = count((topics.len() - failed.len()) as u64, "topic");
    print_result(args, &done, &restored, global)?;
    if failed.is_empty() {
        return Ok(());
    }
    let message = format!("not completely appended: {}", failed.join(", "));
    Err(CommandError::new(message, "a repetition skips what has been appended"))
}

async fn restore_topic(
    args: &TopicRestoreArgs,
    topic: &str,
    mut backups: Vec<SavedTopic>,
    admin: &Admin,
    global: &GlobalOptions,
) -> Result<Vec<RestoredQueue>, CommandError> {
    let mut restore =
        TopicRestore { topic: topic.to_owned(), appends: args.append, ..TopicRestore::default() };
    let [accepting, offline] = restore.accepting_and_offline_brokers(admin).await?;
    let plan = RestorePlan::new(&mut backups, &RestoreBrokers { accepting, offline }, args.append);
    let RestorePlan { definitions, mut gaps, places, mut remainders } = plan.map_err(|reason| {
        let advice = "nothing was changed; check the backups, and `ringmq cluster status`";
        CommandError::new(format!("cannot restore {topic}: {reason}"), advice)
    })?;
    restore.definitions = definitions;
    let queue_and_host = |name: &OriginalQueueId| {
        (Queue::new(topic, name.0.clone(), name.1), places.place(&name.0, name.1).host.to_string())
    };
    let mut without_source = gaps.clone();
    for backup in &backups {
        for it in &backup.queues {
            let (queue, host) = queue_and_host(&it.name);
            let (offsets, jumps) = (it.offsets.clone(), it.jumps.clone());
            let pending = it.delayed + it.half;
            let mut queue =
                QueueRestore::new(queue, &backup.broker, offsets, jumps, pending, it.fingerprint);
            queue.restored.host = host;
            queue.restored.lacks_source = without_source.remove(&it.name).is_some();
            restore.queues.push(queue);
        }
    }
    if args.append && !restore.queues.is_empty() {
        leave_out_live_messages(&mut restore, &mut backups, admin).await?;
    }
    verify(&mut restore, &mut backups, &mut remainders).await?;
    let unrestored = without_source.keys().map(queue_and_host).collect();
    let unrestored = restore.unrestored_queues(admin, unrestored).await?;
    let still_missing: BTreeSet<OriginalQueueId> =
        unrestored.iter().map(|it| (it.queue.broker.clone(), it.queue.id)).collect();
    gaps.retain(|name, _| !without_source.contains_key(name) || still_missing.contains(name));
    check_complete(topic, &gaps, &backups, args.accept_loss)?;
    if !args.append {
        restore.begin(admin).await.map_err(|error| explain(args, topic, error))?;
    } else if !args.all_topics {
        let messages = restore.queues.iter().map(|it| it.restored.messages()).sum();
        let effect = format!(
            "adds up to {} after the newer ones of {topic}, even if it has them",
            count(messages, "message"),
        );
        confirm::require_confirmation(&effect, global.yes)?;
    }
    import(&restore, &backups, &remainders, admin).await?;
    let mut restored = restore.finish(admin).await?;
    restored.extend(unrestored);
    restored.sort_by(|a, b| a.queue.cmp(&b.queue));
    Ok(restored)
}

/// Finds the queues to which an append goes, and what they have already. It changes nothing.
async fn leave_out_live_messages(
    restore: &mut TopicRestore,
    backups: &mut [SavedTopic],
    admin: &Admin,
) -> Result<(), CommandError> {
    restore.begin(admin).await?;
    let saved = Vec::from_iter(backups.iter_mut().flat_map(|it| &mut it.queues));
    // A broker that starts empty fetches its moved queues again, and its own directory has them too.
    for (saved, queue) in saved.iter().zip(&mut restore.queues) {
        saved.arrival.iter().for_each(|it| queue.leave_out_moved_messages(it));
    }
    Ok(read_live_queues(admin, restore, saved).await?)
}

/// Reads the saved queues, and notes what will be restored of each.
async fn verify(
    restore: &mut TopicRestore,
    backups: &mut [SavedTopic],
    remainders: &mut [SavedTopic],
) -> Result<(), CommandError> {
    let unreadable = |error: MoveError| CommandError::new(error.reason, "check the disk");
    for remainder in remainders.iter_mut() {
        for backup in backups.iter() {
            remainder.leave_out_forwarded(backup).await.map_err(unreadable)?;
        }
    }
    for backup in backups.iter_mut().chain(remainders.iter_mut()) {
        backup.verify().await.map_err(unreadable)?;
    }
    for (saved, queue) in backups.iter().flat_map(|it| &it.queues).zip(&mut restore.queues) {
        queue.fingerprint = saved.fingerprint;
        queue.restored.offsets = saved.offsets.clone();
        let added = remainders.iter().flat_map(|it| &it.queues).find(|it| it.name == saved.name);
        queue.restored.pending = saved.delayed + saved.half + added.map_or(0, |it| it.delayed);
        queue.restored.missing = saved.unreadable.saturating_add(saved.half);
    }
    Ok(())
}

/// Fills the queues that are not complete yet.
async fn import(
    restore: &TopicRestore,
    backups: &[SavedTopic],
    remainders: &[SavedTopic],
    admin: &Admin,
) -> Result<(), CommandError> {
    let link = AdminTransport { admin, started: Instant::now() };
    let target_of = |it: &QueueRestore| RestoreTarget {
        broker: it.restored.host.clone(),
        shards: it.shards,
        queue: QueueId { topic: it.topic_id, queue: it.number },
        id: restore.cursor_id(it),
    };
    let incomplete = |error: MoveError| {
        let advice = "repeat the command, which continues; `ringmq cluster moves` shows the \
                      queues that stay closed until then";
        CommandError::new(format!("the restore is incomplete: {}", error.reason), advice)
    };
    for backup in backups {
        let own = restore.queues.iter().filter(|it| *it.source == *backup.broker);
        let targets = Vec::from_iter(own.map(|it| (!it.is_complete).then(|| target_of(it))));
        let deleted = backup.restore(&link, &targets, restore.appends).await.map_err(incomplete)?;
        for group in deleted {
            print_note(&format!("group {group} was deleted, so its offsets are not restored"));
        }
    }
    // A queue can be complete without its remainder, so only the second cursor knows what is left.
    for remainder in remainders {
        let targets = Vec::from_iter(remainder.queues.iter().map(|saved| {
            let queue = Queue::new(restore.topic.as_str(), saved.name.0.clone(), saved.name.1);
            let found = restore.queues.iter().find(|it| it.restored.queue == queue);
            found.map(|it| target_of(it).with_second_cursor())
        }));
        remainder.restore(&link, &targets, true).await.map_err(incomplete)?;
    }
    Ok(())
}

/// Fails if the restore would leave messages out, unless that is accepted.
fn check_complete(
    topic: &str,
    gaps: &BTreeMap<OriginalQueueId, String>,
    backups: &[SavedTopic],
    accepts_loss: bool,
) -> Result<(), CommandError> {
    let mut losses = Vec::new();
    for reason in BTreeSet::from_iter(gaps.values()) {
        let mut names = gaps.iter().filter(|it| it.1 == reason).map(|it| it.0);
        let Some((broker, id)) = names.next() else { continue };
        let others = match names.count() as u64 {
            0 => String::new(),
            more => format!(" and {}", count(more, "other queue")),
        };
        losses.push(format!("no complete source for {topic}/{broker}/{id}{others}: {reason}"));
    }
    for SavedTopic { broker, queues, .. } in backups {
        let unreadable = queues.iter().map(|it| it.unreadable).fold(0, u64::saturating_add);
        let half = queues.iter().map(|it| it.half).sum();
        let found = [(unreadable, "corrupt or missing message"), (half, "half message")];
        for (messages, what) in found.into_iter().filter(|it| it.0 > 0) {
            let messages = count(messages, what);
            losses.push(format!("the copy of {broker} has {messages}, which cannot be restored"));
        }
    }
    if losses.is_empty() || accepts_loss {
        losses.iter().for_each(|it| print_note(it));
        return Ok(());
    }
    let advice = "nothing was changed; give a backup of each broker that had the topic, or ones of \
                  another time. Restore a trash first, without --from. --accept-loss restores the rest";
    Err(CommandError::new(losses.join("; "), advice))
}

impl MoverTransport for AdminTransport<'_> {
    async fn call(
        &self,
        broker: &str,
        shard: u16,
        frame: &[u8],
        _: u64,
    ) -> Result<Vec<u8>, String> {
        let request = frame::parse(frame, u32::MAX).ok().flatten().ok_or("a malformed request")?;
        let mut response = Vec::new();
        match send_restore_run(self.admin, broker, shard, request.table, request.records).await {
            // The core reads only the status and the table, which a request has too.
            Ok(table) => {
                FrameBuilder::forward_request(&mut response, Opcode::RestoreRun, 1, &table)
            }
            Err(error) => {
                let (opcode, text) = (Opcode::RestoreRun.code(), error.to_string());
                let status = error.status().ok_or(&text)?;
                FrameBuilder::new().error_response(&mut response, opcode, 1, status, &text);
            }
        }
        Ok(response)
    }

    async fn sleep(&self, ms: u64) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }
}

//! `topic restore --from`: restores one topic from copies of data directories, or from restore points.
//!
//! Invariants:
//! - the copies are only read;
//! - every message is read and checked once before the cluster is changed.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use ringmq::gateway::{QueueRestore, TopicRestore, send_restore_run};
use ringmq::{Admin, Queue};
use ringmq_args::{GlobalOptions, TopicRestoreArgs};
use ringmq_commands::restore::{explain, print_result};
use ringmq_commands::{block_on_command, connect_admin};
use ringmq_core::moves::{MoverTransport, RestoreTarget};
use ringmq_core::peer::QueueId;
use ringmq_offline::BrokerCopy;
use ringmq_offline::backup::{DownloadDirectory, StoreUrl};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_terminal::confirm;
use ringmq_terminal::failure::{CommandError, print_note};
use ringmq_terminal::output::count;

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
    let mut downloads = Vec::new();
    let mut copies: Vec<BrokerCopy> = Vec::new();
    for mut source in args.from.clone() {
        if let Some(url) = StoreUrl::from_argument(&source) {
            let parent = args.download_dir.as_deref().unwrap_or(Path::new("."));
            let download = DownloadDirectory::open(parent, &url, &args.topic, reporter(global))
                .map_err(failure)?;
            source = download.data_dir();
            backup::download(&url, &args.access, args.at, &source, global)?;
            downloads.push(download);
        }
        let copy = BrokerCopy::read(&source, &args.topic, reporter(global)).map_err(failure)?;
        if copies.iter().any(|it| it.broker == copy.broker) {
            let message = format!("two sources are copies of {}", copy.broker);
            return Err(CommandError::usage(message, "name one replica of each broker"));
        }
        copies.push(copy);
    }
    block_on_command(restore(&args, &mut copies, global))
}

async fn restore(
    args: &TopicRestoreArgs,
    copies: &mut [BrokerCopy],
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    let admin = connect_admin(global).await?;
    let mut restore =
        TopicRestore { topic: args.topic.clone(), appends: args.append, ..TopicRestore::default() };
    for copy in &*copies {
        check_complete(copy, args.accept_loss).await?;
        restore.definitions.insert(copy.broker.clone(), copy.topic.definition.clone());
        restore.queues.extend(copy.topic.queues.iter().map(|it| {
            let queue = Queue::new(&*args.topic, it.name.0.clone(), it.name.1);
            let pending = it.delayed + it.half;
            let (offsets, jumps) = (it.offsets.clone(), it.jumps.clone());
            QueueRestore::new(queue, &copy.broker, offsets, jumps, pending, it.fingerprint)
        }));
    }
    if args.append {
        let messages = restore.queues.iter().map(|it| it.restored.messages()).sum();
        let effect = format!(
            "adds up to {} after the newer ones of {}, even if it has them",
            count(messages, "message"),
            args.topic
        );
        confirm::require_confirmation(&effect, global.yes)?;
    }
    restore.begin(&admin).await.map_err(|error| explain(args, error))?;
    // A broker that starts empty fetches its moved queues again, and its own directory has them too.
    let saved = copies.iter_mut().flat_map(|it| &mut it.topic.queues).filter(|_| args.append);
    for (saved, queue) in saved.zip(&mut restore.queues) {
        saved.arrival.iter().for_each(|it| queue.leave_out_moved_messages(it));
        saved.offsets = queue.restored.offsets.clone();
    }
    let link = AdminTransport { admin: &admin, started: Instant::now() };
    for copy in &*copies {
        let own = restore.queues.iter().filter(|it| it.source == copy.broker);
        let targets = own.map(|it| {
            (!it.is_complete).then(|| RestoreTarget {
                broker: it.restored.host.clone(),
                shards: it.shards,
                queue: QueueId { topic: it.topic_id, queue: it.number },
                id: restore.cursor_id(it),
            })
        });
        let targets: Vec<_> = targets.collect();
        let deleted = copy.topic.restore(&link, &targets, args.append).await.map_err(|error| {
            let advice = "repeat the command, which continues; `ringmq cluster moves` shows the \
                          queues that stay closed until then";
            CommandError::new(format!("the restore is incomplete: {}", error.reason), advice)
        })?;
        for group in deleted {
            print_note(&format!("group {group} was deleted, so its offsets are not restored"));
        }
    }
    let restored = restore.finish(&admin).await?;
    let hosts = copies.iter().flat_map(|it| &it.topic.other_hosts).filter(|_| !args.append);
    for host in BTreeSet::from_iter(hosts.filter(|it| !restore.definitions.contains_key(*it))) {
        print_note(&format!("the topic also had queues on {host}: restore those from its backup"));
    }
    print_result(args, &restored, global)
}

/// Fails if a restore from this copy would leave messages out, unless that is accepted.
async fn check_complete(copy: &BrokerCopy, accepts_loss: bool) -> Result<(), CommandError> {
    let unreadable = copy.topic.count_unreadable().await;
    let unreadable =
        unreadable.map_err(|error| CommandError::new(error.reason, "check the disk"))?;
    let half = copy.topic.queues.iter().map(|it| it.half).sum();
    for (messages, what) in [(unreadable, "corrupt or missing message"), (half, "half message")] {
        let text = format!("the copy of {} has {}", copy.broker, count(messages, what));
        match messages {
            0 => {}
            _ if accepts_loss => print_note(&format!("{text}, which the restore leaves out")),
            _ => {
                let advice = "nothing was changed; use another backup, or add --accept-loss";
                return Err(CommandError::new(format!("{text}, which cannot be restored"), advice));
            }
        }
    }
    Ok(())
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

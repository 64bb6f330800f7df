//! Copies the consumer groups of the source, and keeps their offsets current.
//!
//! Invariants:
//! - an offset here changes only after the group's offset in the source has changed, so a reset here holds;
//! - it goes back only if the source's did, and no consumer is connected here.

use super::cluster::Cluster;
use super::context::Context;
use super::copies::{self, translate};
use super::errors::Errors;
use super::ledger::{Assignment, Key};
use super::progress::Board;
use super::requests::Offsets;
use super::targets::TargetKind;
use futures_util::{StreamExt, stream};
use ringmq::{ErrorKind, GroupSettings, GroupSpec, Queue, SeekTo};
use ringmq_schema::names::check_group;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// Offsets that are translated at the same time.
const AT_ONCE: usize = 16;

/// The offsets on each broker of the source that has responded.
pub(super) type AllOffsets<'a> = BTreeMap<&'a str, &'a Offsets>;

/// The chosen topics that each group of the source consumes. Unless topics are named, all groups are listed.
pub(super) fn consumed<'a>(
    cx: &Context,
    cluster: &'a Cluster,
    offsets: &AllOffsets<'_>,
) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
    let topics = cluster.topics(&cx.options.topics);
    let groups = cluster.groups(&cx.options.source.group).into_iter();
    let mut all: BTreeMap<_, _> = groups.map(|group| (group, BTreeSet::new())).collect();
    for (group, topic, _) in offsets.values().flat_map(|offsets| offsets.all()) {
        all.get_mut(group).into_iter().for_each(|of| of.extend(topics.get(topic)));
    }
    all.retain(|_, topics| cx.options.topics.is_empty() || !topics.is_empty());
    all
}

/// The groups that have consumers in this cluster.
pub(super) async fn connected(cx: &Context) -> anyhow::Result<HashSet<String>> {
    let mut groups = HashSet::new();
    for client in cx.admin.clients().await? {
        groups.extend(client.subscriptions.into_iter().filter_map(|it| it.group));
        groups.extend(client.memberships.into_iter().map(|it| it.group));
    }
    Ok(groups)
}

/// A group's committed offset here. `None`: it has none, or the group does not exist.
pub(super) async fn committed(
    cx: &Context,
    group: &str,
    queue: &Queue,
) -> anyhow::Result<Option<u64>> {
    match cx.client.group_access(group).committed(queue).await {
        // A member owns the queue.
        Err(error) if error.kind() == ErrorKind::Fenced => {
            let positions = cx.admin.positions(group, Some(&queue.topic)).await?;
            Ok(positions.into_iter().find(|it| it.queue == *queue).map(|it| it.next_offset))
        }
        committed => Ok(committed?),
    }
}

/// A source queue, its assignment, and an offset in it.
type Consumed = (Queue, Assignment, u64);

/// See the module.
#[derive(Debug, Clone, Default)]
pub(super) struct Groups {
    /// The settings in the source, as they were copied in this run.
    settings: HashMap<String, GroupSettings>,
    /// By group and source queue: the offset there as it was translated in this run, and the ranges of orphans then.
    translated: HashMap<(String, Queue), (u64, usize)>,
    /// The invalid names that this run has logged.
    skipped: HashSet<String>,
}

impl Groups {
    /// Whether the offset of a group in this source queue has been translated.
    pub(super) fn is_current(&self, group: &str, from: &Queue, offsets: &Offsets) -> bool {
        let translated = self.translated.get(&(group.to_owned(), from.clone()));
        translated
            .is_some_and(|(translated, _)| *translated >= offsets.get(group, from).unwrap_or(0))
    }

    pub(super) async fn copy(
        &mut self,
        cx: &Context,
        board: &Board,
        offsets: &AllOffsets<'_>,
    ) -> anyhow::Result<()> {
        let (cluster, mut errors, mut changed) = (cx.cluster(), Errors::default(), Vec::new());
        for group in cluster.brokers.values().flat_map(|broker| broker.has.groups.keys()) {
            if let Err(error) = check_group(group)
                && self.skipped.insert(group.clone())
            {
                tracing::warn!(
                    "group {group:?} is not copied: {error}. Its consumers need another group here"
                );
            }
        }
        for (group, topics) in consumed(cx, &cluster, offsets) {
            if errors
                .note(self.copy_settings(cx, group, cluster.group_settings(group)).await)
                .is_none()
            {
                continue;
            }
            let mut by_target: BTreeMap<Queue, Vec<Consumed>> = BTreeMap::new();
            for from in topics.iter().flat_map(|topic| cluster.queues(topic)) {
                // The ledger is current for a queue that is being copied.
                let Some(position) = board.position(&from) else { continue };
                let Some(to) = cx.ledger.get::<Assignment>(Key::Queue(&from))? else { continue };
                let offset = match offsets.get(&*from.broker).filter(|_| position.is_known) {
                    Some(offsets) => {
                        Some(offsets.get(group, &from).unwrap_or(0).min(position.next))
                    }
                    None => cx.ledger.get(Key::Offset(group, &from, to.topic_id))?,
                };
                by_target
                    .entry(to.queue(&from))
                    .or_default()
                    .extend(offset.map(|offset| (from, to, offset)));
            }
            let is_new = |(from, to, offset): &Consumed| {
                self.translated.get(&(group.to_owned(), from.clone()))
                    != Some(&(*offset, to.orphans.len()))
            };
            changed.extend(
                by_target
                    .into_iter()
                    .filter(|(_, of)| of.iter().any(is_new))
                    .map(|(to, of)| (group, to, of)),
            );
        }
        let copying = stream::iter(changed).map(async |(group, to, of)| {
            copy_offset(cx, group, &to, &of).await.map(|()| (group, of))
        });
        for copied in copying.buffer_unordered(AT_ONCE).collect::<Vec<_>>().await {
            let Some((group, of)) = errors.note(copied) else { continue };
            self.translated.extend(
                of.into_iter().map(|(from, to, offset)| {
                    ((group.to_owned(), from), (offset, to.orphans.len()))
                }),
            );
        }
        errors.result()
    }

    /// Creates a group, or applies what has changed in the source. Settings that somebody chose here stay.
    async fn copy_settings(
        &mut self,
        cx: &Context,
        name: &str,
        wanted: GroupSettings,
    ) -> anyhow::Result<()> {
        if self.settings.get(name) == Some(&wanted) {
            return Ok(());
        }
        // Operators disable a group in the source to stop its old consumers, so that is copied only once.
        let retries = format!("{} {:?}", wanted.max_attempts, wanted.retry);
        let known = cx.ledger.get::<String>(Key::Group(name))?;
        let was_orderly = cx.ledger.get(Key::Orderly(name))?.unwrap_or(false);
        match cx.admin.describe_group(name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                cx.admin.create_group(GroupSpec::new(name).settings(wanted.clone())).await?;
            }
            described => {
                let settings = described?.settings;
                let GroupSettings { max_attempts, retry, .. } = GroupSettings::default();
                let has_defaults = settings.max_attempts == max_attempts && settings.retry == retry;
                if known.as_ref().map_or(has_defaults, |known| *known != retries) {
                    let spec = GroupSpec::new(name).max_attempts(wanted.max_attempts);
                    cx.admin.update_group(spec.retry(wanted.retry.clone())).await?;
                }
                if was_orderly != wanted.orderly {
                    cx.admin.update_group(GroupSpec::new(name).orderly(wanted.orderly)).await?;
                }
            }
        }
        if known.as_ref() != Some(&retries) {
            cx.ledger.put(Key::Group(name), &retries).await?;
        }
        if was_orderly != wanted.orderly {
            cx.ledger.put(Key::Orderly(name), &wanted.orderly).await?;
        }
        self.settings.insert(name.to_owned(), wanted);
        Ok(())
    }
}

/// Moves a group in the queue `to`, which has the copies of these source queues.
async fn copy_offset(cx: &Context, group: &str, to: &Queue, of: &[Consumed]) -> anyhow::Result<()> {
    let key =
        |(from, to, _): &'_ Consumed| cx.ledger.get::<u64>(Key::Offset(group, from, to.topic_id));
    let known = of.iter().map(key).collect::<anyhow::Result<Vec<_>>>()?;
    let pairs = || of.iter().map(|(_, _, offset)| Some(*offset)).zip(known.iter().copied());
    cx.targets.note(&to.broker, TargetKind::Group, group).await?;
    let committed = committed(cx, group, to).await?;
    // With orphans, the same offset may mean a later message.
    let has_orphans = of.iter().any(|(_, to, _)| !to.orphans.is_empty());
    if committed.is_some() && !has_orphans && pairs().all(|(offset, known)| offset == known) {
        return Ok(());
    }
    let rewinds =
        pairs().any(|(offset, known)| offset < known) && !connected(cx).await?.contains(group);
    let start = match committed.filter(|_| !rewinds) {
        Some(committed) => committed,
        None => cx.admin.find_offset(to, SeekTo::First).await?,
    };
    let consumed =
        of.iter().map(|(from, to, offset)| (copies::name(from), (*offset, to))).collect();
    let offset = translate(&cx.admin, to, start, &consumed).await?;
    if committed != Some(offset) {
        let access = cx.client.group_access(group);
        let moved = match rewinds {
            true => cx
                .admin
                .reset_queues(group, std::slice::from_ref(to), SeekTo::Offset(offset))
                .await
                .map(drop),
            false => access.commit(to, offset).await,
        };
        match moved {
            // A member owns the queue and continues by itself, at worst with messages that it had in the source.
            Err(error) if error.kind() == ErrorKind::Fenced => {}
            moved => moved?,
        }
    }
    for ((from, to, offset), known) in of.iter().zip(known) {
        if known != Some(*offset) {
            cx.ledger.put(Key::Offset(group, from, to.topic_id), offset).await?;
        }
    }
    Ok(())
}

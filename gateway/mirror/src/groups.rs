//! Copies the consumer groups of the source, and keeps their offsets current.
//!
//! Invariants:
//! - a target offset changes only after the group's offset in the source has changed, so a reset in
//!   the target is kept;
//! - it goes back only if the source's did, and no consumer is connected to the target.

use super::cluster::SourceCluster;
use super::context::MirrorContext;
use super::copies::{self, translate_offset};
use super::errors::MostSevereError;
use super::ledger::{LedgerKey, QueueMapping};
use super::progress::MirrorProgress;
use super::requests::CommittedOffsets;
use super::targets::TargetKind;
use futures_util::{StreamExt, stream};
use ringmq::{ErrorKind, GroupSettings, GroupSpec, Queue, SeekTo};
use ringmq_schema::names::check_group;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// Offsets that are translated at the same time.
const TRANSLATE_CONCURRENCY: usize = 16;

/// The offsets on each broker of the source that has responded.
pub(super) type OffsetsByBroker<'a> = BTreeMap<&'a str, &'a CommittedOffsets>;

/// The chosen topics that each group of the source consumes. Unless topics are named, all groups are listed.
pub(super) fn topics_by_group<'a>(
    cx: &MirrorContext,
    cluster: &'a SourceCluster,
    offsets: &OffsetsByBroker<'_>,
) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
    let topics = cluster.chosen_topics(&cx.options.topics);
    let groups = cluster.mirrorable_groups(&cx.options.source.group).into_iter();
    let mut all: BTreeMap<_, _> = groups.map(|group| (group, BTreeSet::new())).collect();
    for (group, topic, _) in
        offsets.values().flat_map(|offsets| offsets.offset_sums_by_group_topic())
    {
        all.get_mut(group)
            .into_iter()
            .for_each(|group_topics| group_topics.extend(topics.get(topic)));
    }
    all.retain(|_, topics| cx.options.topics.is_empty() || !topics.is_empty());
    all
}

/// The groups that have consumers in this cluster.
pub(super) async fn groups_connected_to_target(
    cx: &MirrorContext,
) -> anyhow::Result<HashSet<String>> {
    let mut groups = HashSet::new();
    for client in cx.admin.clients().await? {
        groups.extend(client.subscriptions.into_iter().filter_map(|it| it.group));
        groups.extend(client.memberships.into_iter().map(|it| it.group));
    }
    Ok(groups)
}

/// A group's committed offset in the target. `None`: it has none, or the group does not exist.
pub(super) async fn target_committed_offset(
    cx: &MirrorContext,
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
type SourceOffset = (Queue, QueueMapping, u64);

/// Copies the settings of consumer groups and translates their offsets. Remembers what this run has
/// copied.
#[derive(Debug, Clone, Default)]
pub(super) struct GroupCopier {
    /// The settings in the source, as they were copied in this run.
    copied_settings: HashMap<String, GroupSettings>,
    /// By group and source queue: the source offset that this run last translated, and the number
    /// of orphan ranges at that time.
    translated_offsets: HashMap<(String, Queue), (u64, usize)>,
    /// The invalid names that this run has logged.
    logged_invalid_names: HashSet<String>,
}

impl GroupCopier {
    /// Whether the offset of a group in this source queue has been translated.
    pub(super) fn is_offset_translated(
        &self,
        group: &str,
        from: &Queue,
        offsets: &CommittedOffsets,
    ) -> bool {
        let translated = self.translated_offsets.get(&(group.to_owned(), from.clone()));
        translated
            .is_some_and(|(translated, _)| *translated >= offsets.get(group, from).unwrap_or(0))
    }

    pub(super) async fn copy_settings_and_offsets(
        &mut self,
        cx: &MirrorContext,
        progress: &MirrorProgress,
        offsets: &OffsetsByBroker<'_>,
    ) -> anyhow::Result<()> {
        let cluster = cx.source_cluster();
        let mut errors = MostSevereError::default();
        let mut changed = Vec::new();
        for group in cluster.brokers.values().flat_map(|broker| broker.metadata.groups.keys()) {
            if let Err(error) = check_group(group)
                && self.logged_invalid_names.insert(group.clone())
            {
                tracing::warn!(
                    "group {group:?} is not copied: {error}. Its consumers need another group here"
                );
            }
        }
        for (group, topics) in topics_by_group(cx, &cluster, offsets) {
            if errors
                .record(self.copy_settings(cx, group, cluster.group_settings(group)).await)
                .is_none()
            {
                continue;
            }
            let mut by_target: BTreeMap<Queue, Vec<SourceOffset>> = BTreeMap::new();
            for from in topics.iter().flat_map(|topic| cluster.queues(topic)) {
                // The ledger is current for a queue that is being copied.
                let Some(position) = progress.queue_progress(&from) else { continue };
                let Some(to) = cx.ledger.get::<QueueMapping>(LedgerKey::QueueMapping(&from))?
                else {
                    continue;
                };
                let offset =
                    match offsets.get(&*from.broker).filter(|_| position.last_request_succeeded) {
                        Some(offsets) => Some(
                            offsets.get(group, &from).unwrap_or(0).min(position.next_source_offset),
                        ),
                        None => {
                            cx.ledger.get(LedgerKey::TranslatedOffset(group, &from, to.topic_id))?
                        }
                    };
                by_target
                    .entry(to.target_queue(&from))
                    .or_default()
                    .extend(offset.map(|offset| (from, to, offset)));
            }
            let is_new = |(from, to, offset): &SourceOffset| {
                self.translated_offsets.get(&(group.to_owned(), from.clone()))
                    != Some(&(*offset, to.orphans.len()))
            };
            changed.extend(
                by_target
                    .into_iter()
                    .filter(|(_, sources)| sources.iter().any(is_new))
                    .map(|(to, sources)| (group, to, sources)),
            );
        }
        let copying = stream::iter(changed).map(async |(group, to, sources)| {
            copy_offset(cx, group, &to, &sources).await.map(|()| (group, sources))
        });
        for copied in copying.buffer_unordered(TRANSLATE_CONCURRENCY).collect::<Vec<_>>().await {
            let Some((group, sources)) = errors.record(copied) else { continue };
            self.translated_offsets.extend(
                sources.into_iter().map(|(from, to, offset)| {
                    ((group.to_owned(), from), (offset, to.orphans.len()))
                }),
            );
        }
        errors.into_result()
    }

    /// Creates a group, or applies what has changed in the source. Settings that somebody chose in
    /// the target stay.
    async fn copy_settings(
        &mut self,
        cx: &MirrorContext,
        name: &str,
        source_settings: GroupSettings,
    ) -> anyhow::Result<()> {
        if self.copied_settings.get(name) == Some(&source_settings) {
            return Ok(());
        }
        // Operators disable a group in the source to stop its old consumers, so that is copied only once.
        let retries = format!("{} {:?}", source_settings.max_attempts, source_settings.retry);
        let known = cx.ledger.get::<String>(LedgerKey::GroupRetrySettings(name))?;
        let was_orderly = cx.ledger.get(LedgerKey::GroupIsOrderly(name))?.unwrap_or(false);
        match cx.admin.describe_group(name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                cx.admin
                    .create_group(GroupSpec::new(name).settings(source_settings.clone()))
                    .await?;
            }
            described => {
                let settings = described?.settings;
                let GroupSettings { max_attempts, retry, .. } = GroupSettings::default();
                let has_defaults = settings.max_attempts == max_attempts && settings.retry == retry;
                if known.as_ref().map_or(has_defaults, |known| *known != retries) {
                    let spec = GroupSpec::new(name).max_attempts(source_settings.max_attempts);
                    cx.admin.update_group(spec.retry(source_settings.retry.clone())).await?;
                }
                if was_orderly != source_settings.orderly {
                    cx.admin
                        .update_group(GroupSpec::new(name).orderly(source_settings.orderly))
                        .await?;
                }
            }
        }
        if known.as_ref() != Some(&retries) {
            cx.ledger.put(LedgerKey::GroupRetrySettings(name), &retries).await?;
        }
        if was_orderly != source_settings.orderly {
            cx.ledger.put(LedgerKey::GroupIsOrderly(name), &source_settings.orderly).await?;
        }
        self.copied_settings.insert(name.to_owned(), source_settings);
        Ok(())
    }
}

/// Sets a group's offset in the target queue `to`, which has the copies of these source queues.
async fn copy_offset(
    cx: &MirrorContext,
    group: &str,
    to: &Queue,
    sources: &[SourceOffset],
) -> anyhow::Result<()> {
    let key = |(from, to, _): &'_ SourceOffset| {
        cx.ledger.get::<u64>(LedgerKey::TranslatedOffset(group, from, to.topic_id))
    };
    let known = sources.iter().map(key).collect::<anyhow::Result<Vec<_>>>()?;
    let pairs = || sources.iter().map(|(_, _, offset)| Some(*offset)).zip(known.iter().copied());
    cx.targets.track(&to.broker, TargetKind::Group, group).await?;
    let committed = target_committed_offset(cx, group, to).await?;
    // With orphans, the same offset may mean a later message.
    let has_orphans = sources.iter().any(|(_, to, _)| !to.orphans.is_empty());
    if committed.is_some() && !has_orphans && pairs().all(|(offset, known)| offset == known) {
        return Ok(());
    }
    let rewinds = pairs().any(|(offset, known)| offset < known)
        && !groups_connected_to_target(cx).await?.contains(group);
    let start = match committed.filter(|_| !rewinds) {
        Some(committed) => committed,
        None => cx.admin.find_offset(to, SeekTo::First).await?,
    };
    let consumed = sources
        .iter()
        .map(|(from, to, offset)| (copies::queue_name(from), (*offset, to)))
        .collect();
    let offset = translate_offset(&cx.admin, to, start, &consumed).await?;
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
    for ((from, to, offset), known) in sources.iter().zip(known) {
        if known != Some(*offset) {
            cx.ledger.put(LedgerKey::TranslatedOffset(group, from, to.topic_id), offset).await?;
        }
    }
    Ok(())
}

//! Requests to list and empty the trash of a shard.

use crate::context::ShardContext;
use crate::discard::DiscardReason;
use crate::interface::Outbox;
use crate::request::{ReplyTo, RequestResult, parse_table};
use crate::state::registry::RegisteredTopic;
use crate::state::trash::TrashEntry;
use ringmq_access::AclResource;
use ringmq_schema::names;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::retry as wire;

/// Entries in one response.
const PAGE_ENTRIES: usize = 500;
/// Maximum number of listed topics that survived a deletion.
const SURVIVORS_MAX: usize = 100;

pub(crate) fn list_trash(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<wire::ListTrash<'_>>(table)?;
    let is_listed = |is_group: bool, name: &str| {
        request.name().is_none_or(|wanted| wanted == name)
            && cx.may_list(if is_group {
                AclResource::Group(name)
            } else {
                AclResource::for_topic(name)
            })
    };
    let all = cx.state.trash.iter_after(None);
    let listed = all.filter(|it| is_listed(it.contents.object.is_group(), &it.contents.name));
    let page = listed.skip(request.skip() as usize).take(PAGE_ENTRIES);
    let page: Vec<_> = page.map(|it| (it.contents.name.clone(), describe_entry(cx, it))).collect();
    let has_survivors =
        cx.config.shard == HOME_SHARD && request.skip() == 0 && request.name().is_none();
    let topics = cx.state.registry.topics().take_while(|_| has_survivors);
    let survivors =
        topics.filter(|it| has_survived_deletion(cx, it) && is_listed(false, &it.settings.name));
    let survivors: Vec<_> =
        survivors.take(SURVIVORS_MAX).map(|it| it.settings.name.clone()).collect();
    cx.respond(reply_to, out, |fbb| {
        let mut entries = Vec::with_capacity(page.len());
        for (name, (reason, args)) in &page {
            let name = Some(fbb.create_string(name));
            let reason = Some(fbb.create_string(reason.label()));
            let args = wire::TrashEntryArgs { name, reason, ..*args };
            entries.push(wire::TrashEntry::create(fbb, &args));
        }
        let survivors: Vec<_> = survivors.iter().map(|name| fbb.create_string(name)).collect();
        let args = wire::ListTrashAnswerArgs {
            entries: Some(fbb.create_vector(&entries)),
            more: page.len() == PAGE_ENTRIES,
            survivors: Some(fbb.create_vector(&survivors)),
        };
        wire::ListTrashAnswer::create(fbb, &args)
    });
    Ok(())
}

pub(crate) fn empty_trash(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<wire::EmptyTrash<'_>>(table)?;
    cx.check_can_write()?;
    let is_named = |it: &TrashEntry| it.belongs_to(request.is_group(), request.name());
    let messages = cx.empty_trash(is_named, cx.requesting_user().as_ref(), out);
    let args = wire::RemovedAnswerArgs { messages };
    cx.respond_when_durable(reply_to, |fbb| wire::RemovedAnswer::create(fbb, &args));
    Ok(())
}

/// Whether a topic outlived a deletion, and nobody has created it again since.
fn has_survived_deletion(cx: &ShardContext, topic: &RegisteredTopic) -> bool {
    let name = &topic.settings.name;
    !topic.origin.is_cluster_wide
        && names::check_new_topic(name).is_ok()
        && cx.state.registry.tombstones().has_survived_deletion(name, topic.origin.created_stamp)
}

/// The reason of an entry, and its fields that are not text.
fn describe_entry(
    cx: &ShardContext,
    entry: &TrashEntry,
) -> (DiscardReason, wire::TrashEntryArgs<'static>) {
    let args = wire::TrashEntryArgs {
        is_group: entry.contents.object.is_group(),
        messages: entry.contents.message_count(),
        offsets: entry.contents.offsets.len() as u64,
        trashed_ms: entry.discarded_ms,
        expires_ms: cx.trash_deadline_ms(entry),
        is_logged: entry.is_logged,
        ..Default::default()
    };
    (cx.trash_reason(entry), args)
}

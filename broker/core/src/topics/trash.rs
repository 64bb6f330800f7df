//! Requests to list and empty the trash of a shard.

use crate::context::Context;
use crate::request::{Handled, ReplyTo, read};
use crate::seam::{Memory, Outbox};
use crate::state::registry::Topic;
use crate::state::trash::TrashEntry;
use ringmq_access::Resource;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::names;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::retry as wire;

/// Entries in one response.
const PAGE_ENTRIES: usize = 500;
/// Surviving topics that a broker names.
const SURVIVORS_MAX: usize = 100;

pub(crate) fn list_trash<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<wire::ListTrash<'_>>(table)?;
    let is_listed = |is_group: bool, name: &str| {
        request.name().is_none_or(|wanted| wanted == name)
            && cx.shows(if is_group { Resource::Group(name) } else { Resource::of_topic(name) })
    };
    let all = cx.state.trash.after(None);
    let listed = all.filter(|it| is_listed(it.what.object.is_group(), &it.what.name));
    let page: Vec<_> = listed.skip(request.skip() as usize).take(PAGE_ENTRIES).cloned().collect();
    let has_survivors =
        cx.config.shard == HOME_SHARD && request.skip() == 0 && request.name().is_none();
    let topics = cx.state.registry.topics().take_while(|_| has_survivors);
    let survivors = topics.filter(|it| is_survivor(cx, it) && is_listed(false, &it.settings.name));
    let survivors: Vec<_> =
        survivors.take(SURVIVORS_MAX).map(|it| it.settings.name.clone()).collect();
    let grace_ms = cx.config.deletion_grace_ms;
    cx.answer(asker, out, |fbb| {
        let entries: Vec<_> = page.iter().map(|entry| write(fbb, entry, grace_ms)).collect();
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

pub(crate) fn empty_trash<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<wire::EmptyTrash<'_>>(table)?;
    cx.check_writing()?;
    let is_named = |it: &TrashEntry| it.is_of(request.is_group(), request.name());
    let messages = cx.empty_trash(is_named, cx.requester().as_ref(), out);
    let args = wire::RemovedAnswerArgs { messages };
    cx.answer_when_durable(asker, |fbb| wire::RemovedAnswer::create(fbb, &args));
    Ok(())
}

/// Whether a topic outlived a deletion, and nobody has created it again since.
fn is_survivor<M: Memory>(cx: &Context<M>, topic: &Topic) -> bool {
    let name = &topic.settings.name;
    !topic.origin.everywhere
        && names::check_new_topic(name).is_ok()
        && cx.state.registry.marks().is_survivor(name, topic.origin.life)
}

fn write<'a>(
    fbb: &mut FlatBufferBuilder<'a>,
    entry: &TrashEntry,
    grace_ms: u64,
) -> WIPOffset<wire::TrashEntry<'a>> {
    let args = wire::TrashEntryArgs {
        name: Some(fbb.create_string(&entry.what.name)),
        is_group: entry.what.object.is_group(),
        reason: Some(fbb.create_string(entry.what.reason.label())),
        messages: entry.what.messages(),
        offsets: entry.what.offsets.len() as u64,
        trashed_ms: entry.at_ms,
        expires_ms: entry.deadline_ms(grace_ms),
        is_logged: entry.is_logged,
    };
    wire::TrashEntry::create(fbb, &args)
}

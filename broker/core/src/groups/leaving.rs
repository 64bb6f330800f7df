//! Records the departure of members from their groups.

use crate::context::ShardContext;
use crate::groups::members::GroupMemberState;
use crate::interface::{Action, Outbox};
use crate::leave_reason::{LastDepartureByGroup, MemberDeparture, MemberLeaveReason};
use crate::peer::GroupMemberId;

/// Counts a member that left, remembers it, and has it logged.
pub(super) fn record_departure(
    cx: &mut ShardContext,
    departures: &mut LastDepartureByGroup,
    group: u32,
    member: GroupMemberId,
    state: &GroupMemberState,
    reason: MemberLeaveReason,
    out: &mut Outbox,
) {
    cx.metrics.members_left[reason as usize] += 1;
    let departure =
        MemberDeparture { client: state.client.clone(), reason, mono_us: cx.now.mono_us };
    let registry = &cx.state.registry;
    if departures.count() > registry.groups().count() {
        departures.retain(|group| registry.group(group).is_some());
    }
    departures.record(group, departure);
    let group = cx.state.registry.group(group).map(|group| group.name.clone());
    let group = group.unwrap_or_default();
    let client = state.client.clone();
    out.actions.push(Action::MemberLeft { group, member, client, reason });
}

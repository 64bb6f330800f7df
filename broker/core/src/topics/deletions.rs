//! Deletions of topics and groups that other brokers report.

use crate::context::Context;
use crate::peer::{Change, Origin};
use crate::seam::{Memory, Outbox};
use crate::state::registry::Topic;
use crate::topics::changes::Changes;
use crate::topics::definitions::{STAMP_BITS, Taken};
use ringmq_schema::names;

impl<M: Memory> Context<M> {
    /// Returns the origin that the deletion of a topic or group has.
    pub(crate) fn deletion(&mut self, origin: Origin) -> Origin {
        Origin { changed: self.stamp(0, 0), ..origin }
    }

    /// Forgets deletions older than `remember_deletions_ms`.
    pub(crate) fn forget_deletions(&mut self) {
        let now = self.now;
        let ms = u64::try_from(self.log.clock_ms(now)).unwrap_or(0);
        let oldest_ms = ms.saturating_sub(self.config.remember_deletions_ms);
        self.state.registry.forget_marks(oldest_ms << STAMP_BITS);
    }
}

impl Changes {
    pub(super) fn take_deletion<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        is_group: bool,
        name: &str,
        origin: Origin,
        out: &mut Outbox<M::Block>,
    ) -> Taken {
        let now = cx.now;
        let is_name = if is_group { names::check_group } else { names::check_topic };
        let ms = u64::try_from(cx.log.clock_ms(now)).unwrap_or(0);
        let is_old = (origin.changed >> STAMP_BITS) + cx.config.remember_deletions_ms <= ms;
        if is_name(name).is_err() || is_old {
            return Taken::Nothing;
        }
        if cx.state.registry.is_staged(name) {
            return Taken::Left;
        }
        let topic = cx.state.registry.topic_named(name).filter(|_| !is_group);
        let group = cx.state.registry.group_named(name).filter(|_| is_group);
        if let Some(Topic { id, .. }) = topic.filter(|topic| topic.origin.life == origin.life) {
            let change = Change::TopicDeleted { id: *id };
            self.change(cx, origin, change, None, out);
        } else if group.is_some_and(|group| group.origin.life == origin.life) {
            if cx.state.registry.is_staged(&names::retry_topic(name)) {
                return Taken::Left;
            }
            self.remove_group(cx, name, None, out);
        } else if !cx.state.registry.marks().has(is_group, name, origin.life) {
            let name = name.to_owned();
            self.change(cx, origin, Change::DeletedElsewhere { is_group, name }, None, out);
        } else {
            return Taken::Nothing;
        }
        Taken::Changed
    }
}

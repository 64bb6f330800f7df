//! What a master tells its slave besides the log.

use crate::follow::Follower;
use crate::format::{Format, NEWER};
use crate::seam::{Action, Memory, Outbox};
use ringmq_schema::replicate::ReplicateFetchAnswer;

impl<M: Memory> Follower<M> {
    /// Takes what an answer says besides its run. It comes before the run is written.
    pub(super) fn hear_news(
        &mut self,
        answer: &ReplicateFetchAnswer<'_>,
        out: &mut Outbox<M::Block>,
    ) -> Result<(), String> {
        let format = Format(answer.format());
        if format > self.config.format {
            if format > Format::NEWEST {
                return Err(format!("its log cannot be replicated: {NEWER}. Upgrade this slave"));
            }
            self.config.format = format;
            out.actions.push(Action::RaiseFormat(format));
        }
        Ok(())
    }
}

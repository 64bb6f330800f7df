//! What a master tells its slave besides the log.

use crate::follow::Follower;
use crate::format::{Format, NEWER};
use crate::seam::{Action, Memory, Outbox};
use crate::settings::SharedSettings;
use ringmq_schema::replicate::ReplicateFetchAnswer;
use std::sync::Arc;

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
        if let Some(bytes) = answer.settings() {
            let settings = SharedSettings::from_bytes(bytes.bytes());
            let settings = settings.ok_or("the settings in its response are malformed")?;
            out.actions.push(Action::Settings(Arc::new(settings)));
        }
        Ok(())
    }
}

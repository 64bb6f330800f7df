//! Applies the data format and the replica set's settings that a master sends along with the log.

use crate::follow::SlaveShard;
use crate::format::{DataFormat, WRITTEN_BY_NEWER_VERSION};
use crate::interface::{Action, Outbox};
use crate::settings::ReplicaSetSettings;
use ringmq_schema::replicate::ReplicateFetchAnswer;
use std::sync::Arc;

impl SlaveShard {
    /// Applies the format and settings in a replication response. Call it before the response's
    /// units are written.
    pub(super) fn apply_master_metadata(
        &mut self,
        response: &ReplicateFetchAnswer<'_>,
        out: &mut Outbox,
    ) -> Result<(), String> {
        let format = DataFormat(response.format());
        if format > self.config.format {
            if format > DataFormat::NEWEST {
                return Err(format!(
                    "its log cannot be replicated: {WRITTEN_BY_NEWER_VERSION}. Upgrade this slave"
                ));
            }
            self.config.format = format;
            out.actions.push(Action::RaiseFormat(format));
        }
        if let Some(bytes) = response.settings() {
            let settings = ReplicaSetSettings::from_bytes(bytes.bytes());
            let settings = settings.ok_or("the settings in its response are malformed")?;
            out.actions.push(Action::Settings(Arc::new(settings)));
        }
        Ok(())
    }
}

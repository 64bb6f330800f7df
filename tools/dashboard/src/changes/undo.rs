//! Undoes an offset reset. The dashboard keeps the group's previous offsets in memory for a day.

use super::reset::{self, ResetPreview};
use crate::pages::{PageContext, PageError, PageResponse, Result};
use crate::text;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{Queue, ResetTo};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

/// How long a reset can be undone.
const UNDO_WINDOW: Duration = Duration::from_secs(86_400);
/// Maximum number of groups whose last reset is remembered.
const GROUPS_MAX: usize = 1000;
/// Number of queues that are reset concurrently.
const CONCURRENT_RESETS: usize = 16;

/// The last offset reset of each consumer group, by group name.
#[derive(Default)]
pub(crate) struct ResetUndoStore(Mutex<HashMap<String, UndoableReset>>);

/// An offset reset: when it was made, by whom, and the offsets that undo it.
#[derive(Clone)]
pub(crate) struct UndoableReset {
    pub(crate) at: SystemTime,
    pub(crate) reset_by_user: Option<String>,
    /// The group's offset in each queue before the reset.
    previous_offsets: Vec<(Queue, u64)>,
}

impl ResetUndoStore {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, UndoableReset>> {
        // Poisoning is harmless: the map is consistent after every statement.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last reset of a group, if it can be undone.
    pub(crate) fn last_reset(&self, group: &str) -> Option<UndoableReset> {
        let mut resets = self.lock();
        resets.retain(|_, undo| undo.at.elapsed().unwrap_or_default() < UNDO_WINDOW);
        resets.get(group).cloned()
    }

    pub(super) fn record_reset(&self, group: &str, by: Option<String>, offsets: Vec<(Queue, u64)>) {
        let mut resets = self.lock();
        if resets.len() >= GROUPS_MAX {
            let oldest = resets.iter().min_by_key(|(_, undo)| undo.at);
            if let Some(name) = oldest.map(|(name, _)| name.clone()) {
                resets.remove(&name);
            }
        }
        resets.insert(
            group.to_owned(),
            UndoableReset { at: SystemTime::now(), reset_by_user: by, previous_offsets: offsets },
        );
    }
}

pub(super) async fn undo_reset(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let Some(undo) = context.app.undos.last_reset(name) else {
        return Err(PageError::not_found(
            format!("No reset of {name} can be undone"),
            "This dashboard remembers its own resets for 24 hours, as long as it runs.",
        ));
    };
    let admin = context.admin()?;
    let before: HashMap<&Queue, u64> =
        undo.previous_offsets.iter().map(|(queue, at)| (queue, *at)).collect();
    let mut queues = admin.preview_reset(name, None, ResetTo::Last).await?;
    queues.retain_mut(|reset| {
        let to = before.get(&reset.queue);
        reset.to_offset = to.map_or(reset.to_offset, |to| (*to).min(reset.max_offset));
        to.is_some()
    });
    let preview = ResetPreview::new(queues);
    let is_confirmed =
        context.form.is_some_and(|form| preview.matches_fingerprint(form.get("seen")));
    if !is_confirmed {
        let title = format!("Undo the reset of {}", text::time(undo.at));
        return reset::show_preview(context, name, title, None, preview, context.form.is_some())
            .await;
    }
    let resets = preview.queues.clone().into_iter().map(async |reset| {
        let queue = std::slice::from_ref(&reset.queue);
        admin.reset_queues(name, queue, ResetTo::Offset(reset.to_offset)).await.map(drop)
    });
    let results: Vec<ringmq::Result<()>> =
        stream::iter(resets).buffered(CONCURRENT_RESETS).collect().await;
    results.into_iter().collect::<ringmq::Result<()>>()?;
    // Record the undo as a reset, so that it can be undone too.
    let offsets = preview.queues.iter().map(|reset| (reset.queue.clone(), reset.from_offset));
    context.app.undos.record_reset(name, context.viewer.user.clone(), offsets.collect());
    Ok(PageResponse::Redirect(context.link("groups", name)))
}

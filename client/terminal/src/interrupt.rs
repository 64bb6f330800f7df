//! Interrupts: SIGINT and SIGTERM, or Ctrl-C where there are no such signals.

#[cfg(unix)]
use futures_util::stream::{BoxStream, SelectAll, StreamExt as _, poll_fn};
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::CommandError;

/// Remembers interrupts from its creation on, also while nothing waits for one.
pub struct InterruptListener {
    /// Commands check for an interrupt with every message. Polling a signal takes a lock, and this set
    /// polls only those that were raised.
    #[cfg(unix)]
    signals: SelectAll<BoxStream<'static, ()>>,
}

impl InterruptListener {
    /// Installs the signal handlers.
    pub fn listen() -> Result<InterruptListener, CommandError> {
        Ok(InterruptListener {
            #[cfg(unix)]
            signals: [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?]
                .into_iter()
                .map(|mut signal| poll_fn(move |cx| signal.poll_recv(cx)).boxed())
                .collect(),
        })
    }

    /// Waits for an interrupt.
    pub async fn wait(&mut self) {
        #[cfg(unix)]
        self.signals.next().await;
        #[cfg(not(unix))]
        // If listening fails, the system itself ends the program.
        let _ = tokio::signal::ctrl_c().await;
    }
}

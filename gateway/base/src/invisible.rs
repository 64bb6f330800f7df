//! Keeps a popped message invisible to other consumers for as long as its client has it.

use ringmq::{GroupAccess, ReceiptHandle, Received, Result};
use std::time::Duration;
use tokio::sync::oneshot;

/// If a gateway crashes, its messages are redelivered after this time.
pub const INVISIBLE_TIME: Duration = Duration::from_secs(30);
/// How often the invisible time is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);

/// A popped message, or only its receipt.
pub trait RenewInvisibleTime {
    /// Makes the message invisible for [`INVISIBLE_TIME`] from this moment.
    fn renew(&mut self) -> impl Future<Output = Result<()>> + Send;
}

impl RenewInvisibleTime for Received {
    async fn renew(&mut self) -> Result<()> {
        self.extend(INVISIBLE_TIME).await
    }
}

impl RenewInvisibleTime for (&GroupAccess, &mut ReceiptHandle) {
    async fn renew(&mut self) -> Result<()> {
        *self.1 = self.0.hide(self.1, INVISIBLE_TIME).await?;
        Ok(())
    }
}

/// Renews the invisible time until the client has settled the message. `None`: the client has left.
pub async fn renew_until_settled<T>(
    message: &mut impl RenewInvisibleTime,
    mut settled: oneshot::Receiver<T>,
) -> Option<T> {
    loop {
        tokio::select! {
            settled = &mut settled => return settled.ok(),
            () = tokio::time::sleep(RENEW_INTERVAL) => {
                if let Err(error) = message.renew().await {
                    tracing::debug!(%error, "a message may also be delivered to another consumer");
                }
            }
        }
    }
}

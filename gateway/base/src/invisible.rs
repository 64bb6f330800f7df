//! Keeps a popped message invisible to other consumers for as long as its client has it.

use ringmq::{GroupAccess, ReceiptHandle, Received, Result};
use std::time::Duration;
use tokio::sync::oneshot;

/// Others get a message of a gateway that died after this time.
pub const INVISIBLE: Duration = Duration::from_secs(30);
/// How often that time begins anew.
const EXTEND: Duration = Duration::from_secs(10);

/// A popped message, or only its receipt.
pub trait Invisible {
    /// Makes it invisible for [`INVISIBLE`] from this moment.
    fn renew(&mut self) -> impl Future<Output = Result<()>> + Send;
}

impl Invisible for Received {
    async fn renew(&mut self) -> Result<()> {
        self.extend(INVISIBLE).await
    }
}

impl Invisible for (&GroupAccess, &mut ReceiptHandle) {
    async fn renew(&mut self) -> Result<()> {
        *self.1 = self.0.hide(self.1, INVISIBLE).await?;
        Ok(())
    }
}

/// Renews the invisible time until the client has settled the message. `None`: the client has left.
pub async fn until_settled<T>(
    message: &mut impl Invisible,
    mut settled: oneshot::Receiver<T>,
) -> Option<T> {
    loop {
        tokio::select! {
            settled = &mut settled => return settled.ok(),
            () = tokio::time::sleep(EXTEND) => {
                if let Err(error) = message.renew().await {
                    tracing::debug!(%error, "a message may also be delivered to another consumer");
                }
            }
        }
    }
}

//! The error with which a listener chooses between a retry and a dead letter.

use std::any::Any;
use std::fmt;

/// An error that a listener can return to say whether another attempt can help. With any other
/// type of error, the message is retried. `?` turns errors into [`ListenerError::Retry`].
///
/// ```no_run
/// # use ringmq::{Filter, ListenerError, Record};
/// # async fn ship(_: u64) -> std::io::Result<()> { Ok(()) }
/// async fn handle(order: Record) -> Result<(), ListenerError> {
///     let text = String::from_utf8_lossy(order.body());
///     let number = text.parse().map_err(ListenerError::dead_letter)?;
///     Ok(ship(number).await?)
/// }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ListenerError {
    /// The message is delivered again, until its attempts are used up.
    Retry(String),
    /// The message becomes a dead letter at once. The messages of a batch are first retried one by one.
    DeadLetter(String),
}

impl ListenerError {
    /// A failure that no further attempt can change. The dead letter keeps the reason.
    pub fn dead_letter(reason: impl fmt::Display) -> ListenerError {
        ListenerError::DeadLetter(reason.to_string())
    }

    /// What the error of a listener asks for.
    pub(super) fn of<E: fmt::Display + 'static>(error: &E) -> ListenerError {
        let chosen = (error as &dyn Any).downcast_ref::<ListenerError>();
        chosen.cloned().unwrap_or_else(|| ListenerError::Retry(error.to_string()))
    }
}

impl<E: std::error::Error> From<E> for ListenerError {
    fn from(error: E) -> ListenerError {
        ListenerError::Retry(error.to_string())
    }
}

impl fmt::Display for ListenerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (ListenerError::Retry(reason) | ListenerError::DeadLetter(reason)) = self;
        f.write_str(reason)
    }
}

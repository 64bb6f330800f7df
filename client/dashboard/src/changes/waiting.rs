//! What waits: takes delayed messages back, and ends transactions in place of their producers.

use super::{Change, wrong};
use crate::form::Form;
use crate::pages::{Context, Result, Shown, Trouble, transaction};
use crate::text;
use ringmq::{ErrorKind, RecallHandle};

pub(super) async fn recall(context: &Context<'_>, form: Option<&Form>) -> Result<Shown> {
    let handle: RecallHandle = context.ask.get("handle").parse()?;
    let (topic, due) = (&handle.queue().topic, text::time(handle.deliver_at()));
    let crumb = ("delayed", "Delayed");
    let change = Change::new(context, "Recall a delayed message", crumb, "timer ls", "Recall it")
        .effect(
            format!("{topic} never gets the message that is due at {due}."),
            "This cannot be undone.",
        )
        .danger();
    let made: Option<Result<String>> = match form {
        Some(_) => Some(match context.admin()?.recall(&handle).await {
            Ok(()) => Ok(format!("{}delayed", context.ask.root)),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(Trouble::missing(
                "This message is no longer pending",
                "It was already delivered or recalled.",
            )),
            Err(error) => Err(error.into()),
        }),
        None => None,
    };
    change.end(form, made)
}

/// Ends a transaction as its page says. Without a form, that page is shown elsewhere.
pub(super) async fn end(context: &Context<'_>, form: &Form) -> Result<Shown> {
    let (one, _) = transaction::find(context).await?;
    let admin = context.admin()?;
    let to = match form.get("end") {
        "commit" => {
            let (queue, offset) = admin.commit_transaction(&one.id).await?;
            context.place(&queue, offset)
        }
        "rollback" => {
            admin.rollback_transaction(&one.id).await?;
            format!("{}transactions", context.ask.root)
        }
        _ => return Err(wrong("Nothing was changed: choose commit or roll back")),
    };
    Ok(Shown::Redirect(to))
}

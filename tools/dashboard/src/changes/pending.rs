//! Recalls delayed messages, and commits or rolls back transactions on behalf of their producers.

use super::{Breadcrumb, ChangeFormPage, invalid_input};
use crate::form::SubmittedForm;
use crate::pages::{PageContext, PageError, PageResponse, Result, transaction};
use crate::text;
use ringmq::{ErrorKind, RecallHandle};

pub(super) async fn recall_delayed_message(context: &PageContext<'_>) -> Result<PageResponse> {
    let handle: RecallHandle = context.request.param("handle").parse()?;
    let topic = &handle.queue().topic;
    let due = text::time(handle.deliver_at());
    let crumb = Breadcrumb::new("delayed", "Delayed");
    let change =
        ChangeFormPage::new(context, "Recall a delayed message", crumb, "timer ls", "Recall it")
            .effect(
                format!("{topic} never gets the message that is due at {due}."),
                "This cannot be undone.",
            )
            .mark_destructive();
    change
        .show_or_apply(context.form, |_| async move {
            match context.admin()?.recall(&handle).await {
                Ok(()) => Ok(format!("{}delayed", context.request.root)),
                Err(error) if error.kind() == ErrorKind::NotFound => Err(PageError::not_found(
                    "This message is no longer pending",
                    "It was already delivered or recalled.",
                )),
                Err(error) => Err(error.into()),
            }
        })
        .await
}

/// Commits or rolls back a transaction, as the form says. `pages::transaction` renders that form.
pub(super) async fn resolve_transaction(
    context: &PageContext<'_>,
    form: &SubmittedForm,
) -> Result<PageResponse> {
    let (open, _) = transaction::find_transaction(context).await?;
    let admin = context.admin()?;
    let to = match form.get("end") {
        "commit" => {
            let (queue, offset) = admin.commit_transaction(&open.id).await?;
            context.offset_link(&queue, offset)
        }
        "rollback" => {
            admin.rollback_transaction(&open.id).await?;
            format!("{}transactions", context.request.root)
        }
        _ => return Err(invalid_input("Nothing was changed: choose commit or roll back")),
    };
    Ok(PageResponse::Redirect(to))
}

//! Switches consuming on and off, and deletes groups.

use super::{Breadcrumb, ChangeFormPage, check_typed_name};
use crate::pages::{PageContext, PageResponse, Result};
use crate::text;
use ringmq::GroupSpec;

/// The path of a group's page, relative to the dashboard's root.
pub(super) fn group_path(name: &str) -> String {
    format!("groups/{}", text::url_encode(name))
}

pub(super) async fn toggle_consumption(
    context: &PageContext<'_>,
    name: &str,
) -> Result<PageResponse> {
    let admin = context.admin()?;
    let described = admin.describe_group(name).await?;
    let is_on = described.settings.consume_enabled;
    let (title, button) = match is_on {
        true => ("Disable consumption", format!("Stop {name}")),
        false => ("Enable consumption", format!("Let {name} consume")),
    };
    let consumers = text::pluralize(described.members.len() as u64, "consumer");
    let (effect, detail) = match is_on {
        true => (
            format!("{name} gets no more messages."),
            format!(
                "Its {consumers} stay connected, and its offsets are kept. Messages wait until they expire."
            ),
        ),
        false => {
            (format!("{name} gets messages again."), "It continues where it stopped.".to_owned())
        }
    };
    let command = format!("group settings {}", text::shell_quote(name));
    let crumb = Breadcrumb::new(group_path(name), format!("Groups / {name}"));
    let change =
        ChangeFormPage::new(context, title, crumb, &command, button).effect(effect, detail);
    let change = if is_on { change.mark_destructive() } else { change };
    change
        .hidden("consume", if is_on { "off" } else { "on" })
        .show_or_apply(context.form, |form| async move {
            // Uses the form's value instead of toggling: somebody else may have changed the
            // group since the page was shown.
            let is_enabled = form.untrimmed("consume") == "on";
            admin.update_group(GroupSpec::new(name).consume_enabled(is_enabled)).await?;
            Ok(context.link("groups", name))
        })
        .await
}

pub(super) async fn delete(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let admin = context.admin()?;
    let described = admin.describe_group(name).await?;
    let known = context.cluster.group(name);
    let waiting = known.map_or(0, |group| group.waiting + group.retrying);
    let consumers = match described.members.len() {
        0 => String::new(),
        count => format!(" Its {} get an error.", text::pluralize(count as u64, "consumer")),
    };
    let crumb = Breadcrumb::new(group_path(name), format!("Groups / {name}"));
    let change = ChangeFormPage::new(
        context,
        format!("Delete {name}"),
        crumb,
        &format!("group settings {}", text::shell_quote(name)),
        format!("Delete {name}"),
    )
    .effect(
        format!("The committed offsets of {name} are deleted."),
        format!(
            "{} wait for it, and its pending retries are deleted.{consumers} Its dead letters \
             stay. This cannot be undone.",
            text::pluralize(waiting, "message")
        ),
    )
    .require_typed_name(name);
    change
        .show_or_apply(context.form, |form| async move {
            check_typed_name(form, name)?;
            admin.delete_group(name).await?;
            Ok(format!("{}groups", context.request.root))
        })
        .await
}

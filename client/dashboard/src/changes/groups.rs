//! Switches consuming on and off, and deletes groups.

use super::{Change, check_name};
use crate::form::Form;
use crate::pages::{Context, Result, Shown};
use crate::text;
use ringmq::GroupSpec;

/// Page of a group, from the first page.
pub(super) fn place(name: &str) -> String {
    format!("groups/{}", text::encoded(name))
}

pub(super) async fn consuming(
    context: &Context<'_>,
    name: &str,
    form: Option<&Form>,
) -> Result<Shown> {
    let admin = context.admin()?;
    let described = admin.describe_group(name).await?;
    let is_on = described.settings.consume_enabled;
    let (title, button) = match is_on {
        true => ("Disable consumption", format!("Stop {name}")),
        false => ("Enable consumption", format!("Let {name} consume")),
    };
    let consumers = text::counted(described.members.len() as u64, "consumer");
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
    let command = format!("group settings {}", text::quoted(name));
    let crumb = (&*place(name), format!("Groups / {name}"));
    let change = Change::new(context, title, crumb, &command, button).effect(effect, detail);
    let change = if is_on { change.danger() } else { change };
    let made: Option<Result<String>> = match form {
        Some(form) => Some(
            async {
                // The page may be older than somebody else's change: what it said counts.
                let is_enabled = form.exact("consume") == "on";
                admin.update_group(GroupSpec::new(name).consume_enabled(is_enabled)).await?;
                Ok(context.link("groups", name))
            }
            .await,
        ),
        None => None,
    };
    change.hidden("consume", if is_on { "off" } else { "on" }).end(form, made)
}

pub(super) async fn delete(
    context: &Context<'_>,
    name: &str,
    form: Option<&Form>,
) -> Result<Shown> {
    let admin = context.admin()?;
    let described = admin.describe_group(name).await?;
    let known = context.cluster.group(name);
    let waiting = known.map_or(0, |group| group.waiting + group.retrying);
    let consumers = match described.members.len() {
        0 => String::new(),
        count => format!(" Its {} get an error.", text::counted(count as u64, "consumer")),
    };
    let crumb = (&*place(name), format!("Groups / {name}"));
    let change = Change::new(
        context,
        format!("Delete {name}"),
        crumb,
        &format!("group settings {}", text::quoted(name)),
        format!("Delete {name}"),
    )
    .effect(
        format!("The committed offsets of {name} are deleted."),
        format!(
            "{} wait for it, and its pending retries are deleted.{consumers} Its dead letters \
             stay. This cannot be undone.",
            text::counted(waiting, "message")
        ),
    )
    .typed(name);
    let made: Option<Result<String>> = match form {
        Some(form) => Some(
            async {
                check_name(form, name)?;
                admin.delete_group(name).await?;
                Ok(format!("{}groups", context.ask.root))
            }
            .await,
        ),
        None => None,
    };
    change.end(form, made)
}

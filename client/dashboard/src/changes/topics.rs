//! Creates, changes and deletes topics.

use super::{Change, Field, check_name, wrong};
use crate::form::Form;
use crate::pages::{Context, Result, Shown, Trouble};
use crate::text;
use axum::http::StatusCode;
use ringmq::{Admin, MessageType, Permission, TopicDescription, TopicSpec};
use std::time::Duration;

const TYPES: [(&str, &str); 6] = [
    ("normal", "normal"),
    ("fifo", "fifo: messages with a message group, in order"),
    ("delay", "delay: messages with a delivery time"),
    ("transaction", "transaction"),
    ("priority", "priority: one queue for each priority"),
    ("unspecified", "every type"),
];
const PERMISSIONS: [(&str, &str); 4] = [
    ("RW", "read and write"),
    ("R", "read only, to drain it"),
    ("W", "write only"),
    ("-", "neither"),
];

fn type_of(name: &str) -> MessageType {
    match name {
        "fifo" => MessageType::Fifo,
        "delay" => MessageType::Delay,
        "transaction" => MessageType::Transaction,
        "priority" => MessageType::Priority,
        "unspecified" => MessageType::Unspecified,
        _ => MessageType::Normal,
    }
}

fn permission_of(name: &str) -> Permission {
    match name {
        "R" => Permission::Read,
        "W" => Permission::Write,
        "-" => Permission::None,
        _ => Permission::ReadWrite,
    }
}

fn queues(form: &Form) -> Result<u32> {
    form.get("queues").parse().map_err(|_| wrong("The number of queues is a number, as in 8"))
}

/// Empty: as the broker is set.
fn retention(form: &Form) -> Result<Option<Duration>> {
    match form.get("retention") {
        "" => Ok(None),
        text => ringmq_units::duration(text)
            .map(Some)
            .map_err(|error| wrong(format!("{text}: {error}"))),
    }
}

pub(super) async fn create(context: &Context<'_>, form: Option<&Form>) -> Result<Shown> {
    let change = Change::new(
        context,
        "Create a topic",
        ("topics", "Topics"),
        "topic create --help",
        "Create the topic",
    )
    .field(Field::text("topic", "Name", ""))
    .field(Field::text("queues", "Queues on each broker", "8"))
    .field(Field::choice("type", "Messages", "normal", &TYPES))
    .field(
        Field::text("retention", "Retention", "").hint("As in 72h. Empty: the broker's setting"),
    );
    let made: Option<Result<String>> = match form {
        Some(form) => Some(
            async {
                let name = form.get("topic");
                let mut spec = TopicSpec::new(name)
                    .queues(queues(form)?)
                    .message_type(type_of(form.get("type")));
                if let Some(retention) = retention(form)? {
                    spec = spec.retention(retention);
                }
                context.admin()?.create_topic(spec).await?;
                Ok(context.link("topics", name))
            }
            .await,
        ),
        None => None,
    };
    change.end(form, made)
}

/// The settings of a topic, if those of the form are the same on all brokers.
async fn described(admin: &Admin, name: &str) -> Result<TopicDescription> {
    let mut found = admin.describe_topic(name).await?;
    // Brokers outside the layout of a fixed topic.
    if found.iter().any(|on| on.write_queues > 0) {
        found.retain(|on| on.write_queues > 0);
    }
    let of =
        |on: &TopicDescription| (on.write_queues, on.permission, on.message_type, on.retention);
    match found.as_slice() {
        [first, rest @ ..] if rest.iter().all(|other| of(other) == of(first)) => Ok(first.clone()),
        _ => Err(Trouble::new(
            StatusCode::CONFLICT,
            format!("{name} has different settings on different brokers"),
            "`ringmq topic alter --broker` changes them one by one.",
        )),
    }
}

pub(super) async fn alter(context: &Context<'_>, name: &str, form: Option<&Form>) -> Result<Shown> {
    let admin = context.admin()?;
    let now = described(&admin, name).await?;
    let crumb = format!("topics/{}", text::encoded(name));
    let command = format!("topic describe {}", text::quoted(name));
    let change = Change::new(
        context,
        "Change settings",
        (&crumb, format!("Topics / {name}")),
        &command,
        format!("Change {name}"),
    )
    .field(Field::text("queues", "Queues on each broker", now.write_queues.to_string()).hint(
        "If the number changes, messages of a message group may move to another queue and be \
         consumed out of order",
    ))
    .field(Field::choice("type", "Messages", now.message_type.to_string(), &TYPES))
    .field(Field::choice("permission", "Permission", now.permission.to_string(), &PERMISSIONS))
    .field(
        Field::text("retention", "Retention", now.retention.map(text::span).unwrap_or_default())
            .hint("As in 72h. Empty: the broker's setting"),
    );
    // The page may be older than somebody else's change, so only edited fields are sent.
    let mut shown: Vec<String> =
        form.iter().flat_map(|form| form.all("shown")).map(str::to_owned).collect();
    if shown.is_empty() {
        shown.extend(change.fields.iter().map(|field| format!("{}={}", field.name, field.value)));
    }
    let change = shown.iter().fold(change, |change, pair| change.hidden("shown", pair));
    let made: Option<Result<String>> = match form {
        Some(form) => Some(
            async {
                admin.update_topic(edits(name, form, &shown)?).await?;
                Ok(context.link("topics", name))
            }
            .await,
        ),
        None => None,
    };
    change.end(form, made)
}

/// The settings in which a form differs from what its page has shown, as `field=value`.
fn edits(name: &str, form: &Form, shown: &[String]) -> Result<TopicSpec> {
    let mut spec = TopicSpec::new(name);
    for (field, before) in shown.iter().filter_map(|pair| pair.split_once('=')) {
        let value = form.get(field);
        spec = match field {
            _ if value == before => spec,
            "queues" => spec.queues(queues(form)?),
            "type" => spec.message_type(type_of(value)),
            "permission" => spec.permission(permission_of(value)),
            "retention" => spec.retention(retention(form)?.unwrap_or_default()),
            _ => spec,
        };
    }
    Ok(spec)
}

pub(super) async fn delete(
    context: &Context<'_>,
    name: &str,
    form: Option<&Form>,
) -> Result<Shown> {
    let admin = context.admin()?;
    admin.describe_topic(name).await?;
    let known = context.cluster.topic(name).cloned().unwrap_or_default();
    let crumb = format!("topics/{}", text::encoded(name));
    let groups = match known.groups {
        0 => "No group reads it.".to_owned(),
        groups => format!("{} what is unread.", text::counted_doing(groups, "group", "lose")),
    };
    let messages = text::counted(known.messages, "message");
    let change = Change::new(
        context,
        format!("Delete {name}"),
        (&crumb, format!("Topics / {name}")),
        &format!("topic describe {}", text::quoted(name)),
        if known.messages == 0 { format!("Delete {name}") } else { format!("Delete {messages}") },
    )
    .effect(
        format!("{name} and its {messages} are deleted."),
        format!("{groups} This cannot be undone."),
    )
    .typed(name);
    let made: Option<Result<String>> = match form {
        Some(form) => Some(
            async {
                check_name(form, name)?;
                admin.delete_topic(name).await?;
                Ok(format!("{}topics", context.ask.root))
            }
            .await,
        ),
        None => None,
    };
    change.end(form, made)
}

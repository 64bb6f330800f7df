//! Creates, changes and deletes topics.

use super::{Breadcrumb, ChangeFormPage, FormField, check_typed_name, invalid_input};
use crate::form::SubmittedForm;
use crate::pages::{PageContext, PageError, PageResponse, Result};
use crate::text;
use axum::http::StatusCode;
use ringmq::{Admin, MessageType, Permission, TopicDescription, TopicSpec};
use ringmq_inspect::risks;
use ringmq_inspect::trash::TrashEntriesToFree;
use std::time::Duration;

const MESSAGE_TYPES: [(&str, &str); 6] = [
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

fn parse_message_type(name: &str) -> MessageType {
    match name {
        "fifo" => MessageType::Fifo,
        "delay" => MessageType::Delay,
        "transaction" => MessageType::Transaction,
        "priority" => MessageType::Priority,
        "unspecified" => MessageType::Unspecified,
        _ => MessageType::Normal,
    }
}

fn parse_permission(name: &str) -> Permission {
    match name {
        "R" => Permission::Read,
        "W" => Permission::Write,
        "-" => Permission::None,
        _ => Permission::ReadWrite,
    }
}

fn parse_queue_count(form: &SubmittedForm) -> Result<u32> {
    form.get("queues")
        .parse()
        .map_err(|_| invalid_input("The number of queues is a number, as in 8"))
}

/// Parses the retention field. Returns `None` if it is empty: the broker's setting applies.
fn parse_retention(form: &SubmittedForm) -> Result<Option<Duration>> {
    match form.get("retention") {
        "" => Ok(None),
        text => match ringmq_units::parse_deletion_time(text) {
            Ok(time) if time.as_millis() == 0 => Err(invalid_input(
                "A retention of 0 does not mean for ever: write a time with its unit, as in 3650d",
            )),
            parsed => {
                parsed.map(Some).map_err(|error| invalid_input(format!("Retention: {error}")))
            }
        },
    }
}

pub(super) async fn create(context: &PageContext<'_>) -> Result<PageResponse> {
    let change = ChangeFormPage::new(
        context,
        "Create a topic",
        Breadcrumb::new("topics", "Topics"),
        "topic create --help",
        "Create the topic",
    )
    .field(FormField::text("topic", "Name", ""))
    .field(FormField::text("queues", "Queues on each broker", "8"))
    .field(FormField::choice("type", "Messages", "normal", &MESSAGE_TYPES))
    .field(
        FormField::text("retention", "Retention", "")
            .hint("As in 72h. Empty: the broker's setting"),
    );
    change
        .show_or_apply(context.form, |form| async move {
            let name = form.get("topic");
            let mut spec = TopicSpec::new(name)
                .queues(parse_queue_count(form)?)
                .message_type(parse_message_type(form.get("type")));
            if let Some(retention) = parse_retention(form)? {
                spec = spec.retention(retention);
            }
            context.admin()?.create_topic(spec).await?;
            Ok(context.link("topics", name))
        })
        .await
}

/// Returns a topic's settings. Fails if those that the form edits differ between brokers.
async fn uniform_settings(admin: &Admin, name: &str) -> Result<TopicDescription> {
    let mut descriptions = admin.describe_topic(name).await?;
    // Ignore brokers outside the layout of a fixed topic.
    if descriptions.iter().any(|topic| topic.write_queues > 0) {
        descriptions.retain(|topic| topic.write_queues > 0);
    }
    let editable = |topic: &TopicDescription| {
        (topic.write_queues, topic.permission, topic.message_type, topic.retention)
    };
    match descriptions.as_slice() {
        [first, rest @ ..] if rest.iter().all(|other| editable(other) == editable(first)) => {
            Ok(first.clone())
        }
        _ => Err(PageError::new(
            StatusCode::CONFLICT,
            format!("{name} has different settings on different brokers"),
            "`ringmq topic alter --broker` changes them one by one.",
        )),
    }
}

pub(super) async fn alter(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let admin = context.admin()?;
    let current = uniform_settings(&admin, name).await?;
    let parent = format!("topics/{}", text::url_encode(name));
    let command = format!("topic describe {}", text::shell_quote(name));
    let change = ChangeFormPage::new(
        context,
        "Change settings",
        Breadcrumb::new(parent, format!("Topics / {name}")),
        &command,
        format!("Change {name}"),
    )
    .field(
        FormField::text("queues", "Queues on each broker", current.write_queues.to_string()).hint(
            "Added queues get no message groups. Sends of the message groups of removed queues fail",
        ),
    )
    .field(FormField::choice("type", "Messages", current.message_type.to_string(), &MESSAGE_TYPES))
    .field(FormField::choice(
        "permission",
        "Permission",
        current.permission.to_string(),
        &PERMISSIONS,
    ))
    .field(
        FormField::text(
            "retention",
            "Retention",
            current.retention.map(text::format_duration_setting).unwrap_or_default(),
        )
        .hint("As in 72h. Empty: the broker's setting"),
    );
    // The page may be older than somebody else's change, so only edited fields are sent.
    let mut shown: Vec<String> =
        context.form.iter().flat_map(|form| form.all("shown")).map(str::to_owned).collect();
    if shown.is_empty() {
        shown.extend(change.fields.iter().map(|field| format!("{}={}", field.name, field.value)));
    }
    let change = shown.iter().fold(change, |change, pair| change.hidden("shown", pair));
    if let Some(form) = context.form
        && let Some(effect) = unconfirmed_retention_cut(&admin, name, form, &shown).await?
    {
        let reason =
            format!("This {effect}. Nothing was changed: press the button again to confirm");
        return Ok(change.hidden("confirmed", form.get("retention")).reject(form, &reason));
    }
    change
        .show_or_apply(context.form, |form| async move {
            admin.update_topic(edited_settings(name, form, &shown)?).await?;
            Ok(context.link("topics", name))
        })
        .await
}

/// The effect of an edited retention time that may be shorter, unless the user has confirmed it.
async fn unconfirmed_retention_cut(
    admin: &Admin,
    name: &str,
    form: &SubmittedForm,
    shown: &[String],
) -> Result<Option<String>> {
    let typed = form.get("retention");
    let is_edited =
        shown.iter().filter_map(|it| it.strip_prefix("retention=")).any(|it| it != typed);
    let is_confirmed = form.all("confirmed").any(|confirmed| confirmed == typed);
    match parse_retention(form) {
        Ok(retention) if is_edited && !is_confirmed => {
            let present = admin.describe_topic(name).await?;
            Ok(risks::retention_cut_warning(admin, &present, retention.unwrap_or_default()).await)
        }
        _ => Ok(None),
    }
}

/// Builds an update from the edited fields. `shown` has the original values as `field=value`.
fn edited_settings(name: &str, form: &SubmittedForm, shown: &[String]) -> Result<TopicSpec> {
    let mut spec = TopicSpec::new(name);
    for (field, before) in shown.iter().filter_map(|pair| pair.split_once('=')) {
        let value = form.get(field);
        spec = match field {
            _ if value == before => spec,
            "queues" => spec.queues(parse_queue_count(form)?),
            "type" => spec.message_type(parse_message_type(value)),
            "permission" => spec.permission(parse_permission(value)),
            "retention" => spec.retention(parse_retention(form)?.unwrap_or_default()),
            _ => spec,
        };
    }
    Ok(spec)
}

pub(super) async fn delete(context: &PageContext<'_>, name: &str) -> Result<PageResponse> {
    let admin = context.admin()?;
    admin.describe_topic(name).await?;
    let topic = context.cluster.topic(name).cloned().unwrap_or_default();
    let parent = format!("topics/{}", text::url_encode(name));
    let groups = match topic.groups {
        0 => "No group reads it.".to_owned(),
        groups => format!("{} what is unread.", text::pluralize_with_verb(groups, "group", "lose")),
    };
    let offline = match &risks::offline_brokers_with_topic(&admin, name).await?[..] {
        [] => String::new(),
        names => format!(
            " Messages on offline {} are not counted, and are deleted later.",
            names.join(", ")
        ),
    };
    let trash = TrashEntriesToFree::for_topic(name, &admin).await?;
    let trashed = match trash.entries[..] {
        [] => String::new(),
        _ => format!(", and {} in the trash", text::pluralize(trash.messages(), "message")),
    };
    let notes: String = trash.notes.iter().map(|note| format!(" {note}.")).collect();
    let messages = text::pluralize(topic.messages, "message");
    let change = ChangeFormPage::new(
        context,
        format!("Delete {name}"),
        Breadcrumb::new(parent, format!("Topics / {name}")),
        &format!("topic describe {}", text::shell_quote(name)),
        if topic.messages == 0 { format!("Delete {name}") } else { format!("Delete {messages}") },
    )
    .effect(
        format!("{name} and its {messages} are deleted{trashed}."),
        format!("{groups}{offline}{notes} This cannot be undone."),
    )
    .require_typed_name(name);
    change
        .show_or_apply(context.form, |form| async move {
            check_typed_name(form, name)?;
            admin.delete_topic(name).await?;
            trash.free(&admin).await?;
            Ok(format!("{}topics", context.request.root))
        })
        .await
}

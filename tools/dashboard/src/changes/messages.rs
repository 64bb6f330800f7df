//! Pages that send a test message and resend a stored one.

use super::{Breadcrumb, ChangeFormPage, FormField, invalid_input};
use crate::pages::{PageContext, PageResponse, Result, records};
use crate::text;
use ringmq::{Client, Message, MessageRef, MessageType, Record, SendReceipt};
use ringmq_inspect::resend::MessageResender;
use std::time::{Duration, SystemTime};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Link to a message that was just stored.
fn stored_message_link(context: &PageContext<'_>, receipt: &SendReceipt) -> String {
    let Some(offset) = receipt.offset() else { return format!("{}delayed", context.request.root) };
    context.offset_link(&receipt.queue, offset)
}

async fn topic_message_type(client: &Client, topic: &str) -> ringmq::Result<MessageType> {
    let described = client.admin().describe_topic(topic).await?;
    Ok(described.first().map_or(MessageType::Unspecified, |on| on.message_type))
}

pub(super) async fn send_test_message(
    context: &PageContext<'_>,
    name: &str,
) -> Result<PageResponse> {
    let client = context.client()?;
    let kind = topic_message_type(&client, name).await?;
    let groups = context.cluster.topic(name).map_or(0, |topic| topic.groups);
    let effect = match groups {
        0 => "No group reads it at the moment.".to_owned(),
        groups => format!("{} it.", text::pluralize_with_verb(groups, "group", "get")),
    };
    let crumb =
        Breadcrumb::new(format!("topics/{}", text::url_encode(name)), format!("Topics / {name}"));
    let command = format!("topic describe {}", text::shell_quote(name));
    let mut change =
        ChangeFormPage::new(context, "Send a test message", crumb, &command, "Send the message")
            .field(FormField::text_area("body", "Body"))
            .field(FormField::text("key", "Key", "").hint("It is found by its key"))
            .field(FormField::text("tag", "Tag", ""))
            .effect(effect, "");
    if kind == MessageType::Fifo {
        change = change.field(FormField::text("group", "Message group", "test"));
    }
    if [MessageType::Delay, MessageType::Unspecified].contains(&kind) {
        change = change
            .field(FormField::text("delay", "Deliver after", "").hint("As in 10m. Empty: now"));
    }
    change
        .show_or_apply(context.form, |form| async move {
            // Browsers submit a text area with CRLF line endings.
            let mut message = Message::new(name, form.untrimmed("body").replace("\r\n", "\n"));
            if !form.get("key").is_empty() {
                message = message.key(form.get("key"));
            }
            if !form.get("tag").is_empty() {
                message = message.tag(form.get("tag"));
            }
            if !form.get("group").is_empty() {
                message = message.group(form.get("group"));
            }
            match form.get("delay") {
                "" if kind == MessageType::Delay => message = message.deliver_at(SystemTime::now()),
                "" => {}
                delay => {
                    let delay = ringmq_units::parse_duration(delay);
                    let delay =
                        delay.map_err(|error| invalid_input(format!("Deliver after: {error}")))?;
                    message = message.deliver_after(delay);
                }
            }
            let producer = client.producer("ringmq-dashboard").timeout(TIMEOUT).build().await?;
            let sent = producer.send(message).await;
            producer.close(TIMEOUT).await?;
            Ok(stored_message_link(context, &sent?))
        })
        .await
}

pub(super) async fn resend(context: &PageContext<'_>) -> Result<PageResponse> {
    let client = context.client()?;
    let id: MessageRef = context.request.param("id").parse()?;
    let record = client.admin().message(None, id).await?;
    let stored_id = record.stored_id().to_string();
    let origin = record.origin();
    let topic = origin.as_ref().map_or(record.topic(), |origin| &*origin.queue.topic).to_owned();
    let groups = context.cluster.topic(&topic).map_or(0, |topic| topic.groups);
    let detail = match groups {
        0 => "No group reads it at the moment.".to_owned(),
        groups => format!(
            "{} it, also those that have processed it. They process it twice unless they recognise duplicates.",
            text::pluralize_with_verb(groups, "group", "get")
        ),
    };
    let parent = format!("message?id={}", text::url_encode(&stored_id));
    let name = records::display_name(&record);
    let command = format!("message get {}", text::shell_quote(&stored_id));
    let change = ChangeFormPage::new(
        context,
        "Send it again",
        Breadcrumb::new(parent, name),
        &command,
        "Send it again",
    )
    .effect(format!("{topic} gets this message once more, under the same id."), detail)
    .mark_destructive();
    if context.form.is_none() {
        return change.show();
    }
    let receipt =
        resend_records(&client, std::slice::from_ref(&record)).await?.pop().transpose()?;
    let link = receipt.map(|at| stored_message_link(context, &at));
    Ok(PageResponse::Redirect(link.unwrap_or_else(|| context.request.root.clone())))
}

/// Sends records again to their original topics, under the same ids. Returns a result for each.
pub(super) async fn resend_records(
    client: &Client,
    records: &[Record],
) -> ringmq::Result<Vec<ringmq::Result<SendReceipt>>> {
    let mut resender = MessageResender::new(client, "ringmq-dashboard", TIMEOUT).await?;
    let mut sent = Vec::with_capacity(records.len());
    for record in records {
        sent.push(resender.send(record).await);
    }
    resender.close(TIMEOUT).await?;
    Ok(sent)
}

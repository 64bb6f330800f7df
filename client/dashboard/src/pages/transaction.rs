//! One open transaction: its message, and how somebody ends it in place of its producer.

use super::body::{self, Form, Piece};
use super::{Context, Frame, Result, Shown, Trouble, message, records, render, shown};
use crate::text;
use askama::Template;
use ringmq::{ErrorKind, OpenTransaction, Record, StoredMessageId};

#[derive(Template)]
#[template(path = "transaction.html")]
struct Page {
    f: Frame,
    name: String,
    topic: String,
    link: String,
    summary: String,
    facts: Vec<(String, String)>,
    pieces: Vec<Piece>,
    note: String,
}

/// Finds the transaction that the address names.
pub(crate) async fn find(context: &Context<'_>) -> Result<(OpenTransaction, Record)> {
    let missing = || {
        Trouble::missing(
            "This transaction is no longer open",
            "It was already committed or rolled back. The Transactions page lists the open ones.",
        )
    };
    let id: StoredMessageId = context.ask.get("id").parse().map_err(|_| missing())?;
    match context.admin()?.open_transaction(&id).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(missing()),
        found => Ok(found?),
    }
}

pub(super) async fn show(context: &Context<'_>) -> Result<Shown> {
    let (one, record) = find(context).await?;
    let begun = text::time(one.begun_at);
    let asked = text::counted(one.checks.into(), "time");
    let summary = match one.is_given_up {
        true => format!(
            "Open since {begun}. Its producers did not commit or roll back, and check-backs have \
             stopped."
        ),
        false if one.checks == 0 => format!("Open since {begun}."),
        false => format!("Open since {begun}. The broker checked back {asked}."),
    };
    let mut facts = vec![("Producers".to_owned(), one.producer_group.clone())];
    facts.extend(message::facts(&record));
    let form = Form::of("", record.body());
    let topic = one.queue.topic.to_string();
    let mut page = Page {
        f: context
            .frame("Transaction", &format!("tx show {}", text::quoted(context.ask.get("id"))))
            .still(),
        name: records::name(&record),
        link: context.link("topics", &topic),
        topic,
        summary,
        facts,
        pieces: Vec::new(),
        note: String::new(),
    };
    (page.pieces, page.note) = body::fitted(form, record.body(), render(&page).len());
    shown(&page)
}

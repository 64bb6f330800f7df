//! The page of one open transaction: its half message, and a form to commit or roll back on behalf
//! of its producer.

use super::body::{self, BodyFormat, BodySpan};
use super::{
    PageContext, PageError, PageLayout, PageResponse, Result, message, page_response, records,
    render,
};
use crate::text;
use askama::Template;
use ringmq::{ErrorKind, OpenTransaction, Record, StoredMessageId};

#[derive(Template)]
#[template(path = "transaction.html")]
struct TransactionPage {
    f: PageLayout,
    name: String,
    topic: String,
    link: String,
    summary: String,
    facts: Vec<(String, String)>,
    pieces: Vec<BodySpan>,
    note: String,
}

/// Finds the transaction that the URL names.
pub(crate) async fn find_transaction(
    context: &PageContext<'_>,
) -> Result<(OpenTransaction, Record)> {
    let missing = || {
        PageError::not_found(
            "This transaction is no longer open",
            "It was already committed or rolled back. The Transactions page lists the open ones.",
        )
    };
    let id: StoredMessageId = context.request.param("id").parse().map_err(|_| missing())?;
    match context.admin()?.open_transaction(&id).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(missing()),
        found => Ok(found?),
    }
}

pub(super) async fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let (transaction, record) = find_transaction(context).await?;
    let begun = text::time(transaction.begun_at);
    let check_backs = text::pluralize(transaction.checks.into(), "time");
    let summary = match transaction.is_given_up {
        true => format!(
            "Open since {begun}. Its producers did not commit or roll back, and check-backs have \
             stopped."
        ),
        false if transaction.checks == 0 => format!("Open since {begun}."),
        false => format!("Open since {begun}. The broker checked back {check_backs}."),
    };
    let mut facts = vec![("Producers".to_owned(), transaction.producer_group.clone())];
    facts.extend(message::message_properties(&record));
    let body_format = BodyFormat::select("", record.body());
    let topic = transaction.queue.topic.to_string();
    let mut page = TransactionPage {
        f: context
            .layout(
                "Transaction",
                &format!("tx show {}", text::shell_quote(context.request.param("id"))),
            )
            .without_refresh(),
        name: records::display_name(&record),
        link: context.link("topics", &topic),
        topic,
        summary,
        facts,
        pieces: Vec::new(),
        note: String::new(),
    };
    (page.pieces, page.note) = body::format_to_fit(body_format, record.body(), render(&page).len());
    page_response(&page)
}

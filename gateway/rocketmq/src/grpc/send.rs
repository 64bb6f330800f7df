//! Messages from producers, and what becomes of them: transactions end, delayed ones are taken back.

use super::message::{self, Sent, name};
use super::refusal::{Refusal, of_all, ok};
use super::service::Call;
use super::wire::{
    Code, Encoding, EndTransactionRequest, EndTransactionResponse, Message, MessageType,
    RecallMessageRequest, RecallMessageResponse, SendMessageRequest, SendMessageResponse,
    SendResultEntry, TransactionResolution,
};
use crate::recall;
use ringmq::{MessageId, SendReceipt, StoredMessageId};
use ringmq_gateway_base::stalls::LARGE_BYTES;
use std::pin::pin;

pub(super) async fn messages(
    call: &Call,
    request: SendMessageRequest,
) -> Result<SendMessageResponse, Refusal> {
    let is_packed = |one: &Message| {
        one.system_properties
            .as_ref()
            .is_some_and(|system| system.body_encoding() == Encoding::Gzip)
    };
    let bytes: usize = request.messages.iter().map(|one| one.body.len()).sum();
    let is_large = bytes > LARGE_BYTES || request.messages.iter().any(is_packed);
    call.rocketmq.figures.stalls.aside(is_large, pin!(store(call, request))).await
}

async fn store(call: &Call, request: SendMessageRequest) -> Result<SendMessageResponse, Refusal> {
    let read = request.messages.into_iter().map(|one| message::read(one, call.peer));
    let mut sent: Vec<Sent> = read.collect::<Result<_, _>>()?;
    let entries = match (sent.pop(), sent.is_empty()) {
        (None, _) => {
            return Err(Refusal::new(Code::MessageCorrupted, "the request has no message"));
        }
        (Some(one), true) if one.kind == MessageType::Transaction => vec![begin(call, one).await?],
        (Some(Sent { message, id, .. }), true) => {
            vec![entry(&call.agent().producer.send(message).await?, id)]
        }
        (Some(last), false) => {
            sent.push(last);
            if sent.iter().any(|one| !matches!(one.kind, MessageType::Normal | MessageType::Fifo)) {
                let text = "only normal messages, or FIFO messages of one message group, can be sent together";
                return Err(Refusal::new(Code::MessagePropertyConflictWithType, text));
            }
            let (ids, messages): (Vec<_>, Vec<_>) =
                sent.into_iter().map(|one| (one.id, one.message)).unzip();
            let receipts = call.agent().producer.send_batch(messages).await?;
            receipts.iter().zip(ids).map(|(receipt, id)| entry(receipt, id)).collect()
        }
    };
    let status = of_all(entries.iter().filter_map(|entry| entry.status.as_ref()));
    Ok(SendMessageResponse { status: Some(status), entries })
}

fn entry(receipt: &SendReceipt, id: String) -> SendResultEntry {
    let handle = receipt.recall_handle();
    SendResultEntry {
        status: Some(receipt.status.into()),
        recall_handle: handle.map(|handle| recall::written(&handle, &id)).unwrap_or_default(),
        message_id: id,
        transaction_id: String::new(),
        // A delayed message has no offset yet.
        offset: receipt.offset().unwrap_or(0) as i64,
    }
}

/// Stores the message of a transaction. Its id says where it is, so that any gateway can end it.
async fn begin(call: &Call, sent: Sent) -> Result<SendResultEntry, Refusal> {
    let rocketmq = &call.rocketmq;
    let group = sent.message.topic().to_owned();
    rocketmq.clients.produces((call.client()?, &call.sender), &group);
    let producer =
        rocketmq.transactions.producer(rocketmq, &call.sender.agent, (&group, false)).await?;
    let begun = producer.begin(sent.message).await?;
    Ok(SendResultEntry {
        status: Some(ok()),
        message_id: sent.id,
        transaction_id: begun.id().to_string(),
        ..SendResultEntry::default()
    })
}

pub(super) async fn end_transaction(
    call: &Call,
    request: EndTransactionRequest,
) -> Result<EndTransactionResponse, Refusal> {
    let id: Result<StoredMessageId, _> = request.transaction_id.parse();
    let id = id.map_err(|error| Refusal::new(Code::InvalidTransactionId, error.to_string()))?;
    let message_id = (!request.message_id.is_empty()).then(|| MessageId::of(&request.message_id));
    // Otherwise the broker asks again.
    if request.resolution() != TransactionResolution::Unspecified {
        let commits = request.resolution() == TransactionResolution::Commit;
        ringmq::gateway::end_transaction(&call.agent().admin, &id, message_id, commits).await?;
    }
    Ok(EndTransactionResponse { status: Some(ok()) })
}

pub(super) async fn take_back(
    call: &Call,
    request: RecallMessageRequest,
) -> Result<RecallMessageResponse, Refusal> {
    name(request.topic.as_ref(), Code::IllegalTopic)?;
    let message_id = recall::by_handle(call.agent(), &request.recall_handle).await?;
    Ok(RecallMessageResponse { status: Some(ok()), message_id })
}

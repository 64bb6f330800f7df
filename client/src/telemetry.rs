//! OpenTelemetry: spans of sends and deliveries, joined by the context that messages carry.
//!
//! The application chooses exporter and propagator. Without them nothing is recorded and nothing
//! added to messages. Names of spans and attributes are those of OpenTelemetry's conventions for
//! messaging.

use crate::error::Result;
use crate::message::Message;
use crate::record::Record;
use opentelemetry::context::FutureExt;
use opentelemetry::propagation::{Extractor, Injector};
use opentelemetry::trace::{SpanKind, Status, TraceContextExt, Tracer};
use opentelemetry::{Context, KeyValue, global};
use ringmq_schema::limits::{PROPERTIES_BYTES_MAX, PROPERTIES_MAX};
use std::future::Future;

const LIBRARY: &str = "ringmq";

/// The span of a send. It ends when the outcome is known, or when nobody waits for that any more.
#[derive(Default)]
pub(crate) struct SendSpan(Option<Context>);

impl SendSpan {
    /// Begins the span of these messages, which go to one topic, and injects its context into each
    /// of them.
    pub(crate) fn begin(messages: &mut [Message]) -> SendSpan {
        let Some(first) = messages.first() else { return SendSpan(None) };
        let topic = first.topic.to_string();
        let mut attributes = span_attributes("send", &topic);
        attributes.push(match &*messages {
            [one] => KeyValue::new("messaging.message.body.size", one.body.len() as i64),
            many => KeyValue::new("messaging.batch.message_count", many.len() as i64),
        });
        let tracer = global::tracer(LIBRARY);
        let span = tracer.span_builder(format!("send {topic}")).with_kind(SpanKind::Producer);
        let span = tracer.build(span.with_attributes(attributes));
        let context = Context::current_with_span(span);
        global::get_text_map_propagator(|propagator| {
            let mut injected = PropertyInjector::default();
            propagator.inject_context(&context, &mut injected);
            messages.iter_mut().for_each(|message| injected.add_to(message));
        });
        SendSpan(Some(context))
    }

    pub(crate) fn end<T>(&mut self, result: &Result<T>) {
        let Some(context) = self.0.take() else { return };
        let span = context.span();
        if let Err(error) = result {
            span.set_attribute(KeyValue::new("error.type", format!("{:?}", error.kind())));
            span.set_status(Status::error(error.to_string()));
        }
        span.end();
    }
}

/// Runs a listener within the span of its message. The span of the send is its parent.
pub(crate) async fn process<T>(
    record: &Record,
    group: &str,
    listener: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let tracer = global::tracer(LIBRARY);
    let parent = record.telemetry_context();
    let topic = record.topic();
    let mut attributes = span_attributes("process", topic);
    attributes.push(KeyValue::new("messaging.consumer.group.name", group.to_owned()));
    attributes.push(KeyValue::new("messaging.message.id", record.id().to_string()));
    let span = tracer.span_builder(format!("process {topic}")).with_kind(SpanKind::Consumer);
    let span = tracer.build_with_context(span.with_attributes(attributes), &parent);
    let context = parent.with_span(span);
    let done = listener.with_context(context.clone()).await;
    if let Err(error) = &done {
        context.span().set_status(Status::error(error.clone()));
    }
    context.span().end();
    done
}

fn span_attributes(operation: &'static str, topic: &str) -> Vec<KeyValue> {
    vec![
        KeyValue::new("messaging.system", LIBRARY),
        KeyValue::new("messaging.operation.name", operation),
        KeyValue::new("messaging.operation.type", operation),
        KeyValue::new("messaging.destination.name", topic.to_owned()),
    ]
}

impl Record {
    /// The OpenTelemetry context that the message carries, for applications that pull messages. The
    /// spans of listeners have it as their parent already.
    pub fn telemetry_context(&self) -> Context {
        global::get_text_map_propagator(|propagator| propagator.extract(&PropertyExtractor(self)))
    }
}

struct PropertyExtractor<'a>(&'a Record);

impl Extractor for PropertyExtractor<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.property(key)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.properties().into_iter().map(|(key, _)| key).collect()
    }
}

/// Properties that a propagator adds.
#[derive(Default)]
struct PropertyInjector(Vec<(String, String)>);

impl Injector for PropertyInjector {
    fn set(&mut self, key: &str, value: String) {
        if !value.is_empty() {
            self.0.push((key.to_owned(), value));
        }
    }
}

impl PropertyInjector {
    /// Adds the properties to a message, replacing those from earlier hops. Does nothing if the
    /// message would exceed the property limits.
    fn add_to(&self, message: &mut Message) {
        let is_new = |(key, _): &&(String, String)| !self.0.iter().any(|(new, _)| new == key);
        let kept = || message.properties.iter().filter(is_new).chain(&self.0);
        let bytes: usize = kept().map(|(key, value)| key.len() + value.len()).sum();
        if self.0.is_empty() || kept().count() > PROPERTIES_MAX || bytes > PROPERTIES_BYTES_MAX {
            return;
        }
        message.properties = kept().cloned().collect();
    }
}

//! A trace of OpenTelemetry goes from a send through the broker to the listener.

#![allow(clippy::unwrap_used, unused_must_use)]

mod fake;

use fake::{FakeCluster, eventually};
use opentelemetry::context::FutureExt;
use opentelemetry::trace::{SpanKind, Status, TraceContextExt, Tracer};
use opentelemetry::{Context, global};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use ringmq::{ConsumeFrom, Filter, Message};
use ringmq_test_kit::WAIT_TIMEOUT;
use std::sync::atomic::{AtomicBool, Ordering};

#[tokio::test]
async fn a_listener_continues_the_trace_of_its_message() {
    let spans = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(spans.clone()).build();
    global::set_tracer_provider(provider);
    global::set_text_map_propagator(TraceContextPropagator::new());
    let named = |name: &str| -> Vec<SpanData> {
        let finished = spans.get_finished_spans().unwrap();
        finished.into_iter().filter(|span| span.name == name).collect()
    };
    let fake = FakeCluster::start(&["a"]).await;
    fake.create_topic("t", 1);
    let client = fake.client().await;
    let producer = client.producer("p").build().await.unwrap();

    let request = Context::current_with_span(global::tracer("test").start("request"));
    let sending = producer.enqueue(Message::new("t", "one").property("traceparent", "of old"));
    sending.with_context(request.clone()).await.unwrap().await.unwrap();
    let batch = ["two", "three"].map(|body| Message::new("t", body));
    producer.send_batch(batch).await.unwrap();
    assert!(producer.send(Message::new("t", vec![0; Message::BODY_BYTES_MAX + 1])).await.is_err());

    let fails = AtomicBool::new(true);
    let consumer = client
        .push_consumer("g")
        .subscribe("t", Filter::all())
        .from(ConsumeFrom::First)
        .listen_orderly(move |record| {
            let current = Context::current().span().span_context().trace_id();
            let carried = record.telemetry_context().span().span_context().trace_id();
            assert_eq!(current, carried, "the listener runs within the trace");
            let fails = fails.swap(false, Ordering::Relaxed);
            async move { if fails { Err("no stock") } else { Ok(()) } }
        })
        .await
        .unwrap();
    eventually("all listeners ran", || named("process t").len() >= 4).await;
    let sent = named("send t");
    let processed = named("process t");
    assert_eq!(sent.len(), 3, "one message, a batch, and one that is too large");
    assert!(matches!(sent[2].status, Status::Error { .. }), "{:?}", sent[2].status);
    assert_eq!(sent[0].parent_span_id, request.span().span_context().span_id());
    for (span, parent) in processed.iter().zip([&sent[0], &sent[0], &sent[1], &sent[1]]) {
        assert_eq!(span.span_kind, SpanKind::Consumer);
        assert_eq!(span.span_context.trace_id(), parent.span_context.trace_id());
        assert_eq!(span.parent_span_id, parent.span_context.span_id());
    }
    let failed = processed.iter().filter(|span| span.status == Status::error("no stock"));
    assert_eq!(failed.count(), 1);
    consumer.close(WAIT_TIMEOUT).await;
}

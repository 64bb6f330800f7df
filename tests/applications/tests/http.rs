//! An instance that receives through the gateway's HTTP API, with a connection for each request.

use crate::instance::{AppInstance, InstanceStage};
use crate::journal::AppEvent;
use ringmq_tests::http::{HttpResponse, HttpTestClient, receipt_handles_body};
use std::time::Duration;

/// Longer than a connection is late.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const ERROR_BACKOFF: Duration = Duration::from_millis(500);

pub(crate) async fn run(app: &AppInstance) {
    let (name, tags, max) = (&app.name, app.member.filter.tags(), app.member.receive_max);
    let invisible = if app.plan.has_defaults { "" } else { "&invisible=10s" };
    let tags = tags.replace('|', "%7C");
    let receive = format!("receive?topic={name}&tags={tags}&max={max}{invisible}");
    let mut has_subscribed = false;
    while !app.has_reached(InstanceStage::Stopping) {
        let Some(response) = post(app, &receive, "") else {
            app.sleep(ERROR_BACKOFF).await;
            continue;
        };
        if !std::mem::replace(&mut has_subscribed, true) {
            app.record(AppEvent::Subscribed);
        }
        for message in response.messages() {
            // Numbers below 128 are valid UTF-8.
            let number = u64::from(message["body"].as_str().unwrap().as_bytes()[0]);
            let handle = receipt_handles_body(std::slice::from_ref(message));
            match app.handle_with(None, &[number]).await {
                Ok(()) => {
                    if post(app, "ack", &handle).is_some() {
                        app.record(AppEvent::Acked(number));
                    }
                }
                Err(_) if app.hangs_at(number) => break,
                Err(_) => {
                    post(app, &format!("release?delay={}s", app.backoff().as_secs()), &handle);
                }
            }
        }
    }
    app.record(AppEvent::Closing);
}

/// Returns the response to a request of the group if it has succeeded, or journals the error.
fn post(app: &AppInstance, request: &str, body: &str) -> Option<HttpResponse> {
    let client = HttpTestClient::try_connect(app.address.parse().unwrap(), REQUEST_TIMEOUT);
    let response = client.and_then(|mut client| {
        client.send_post(&format!("groups/{}/{request}", app.group()), body)?;
        client.read_response()
    });
    if response.as_ref().is_some_and(|it| it.status < 300) {
        return response;
    }
    app.record(AppEvent::Failed(format!("{request}: {:?}", response.map(|it| it.json))));
    None
}

//! Serves `ChangeRole`: promotions, and the handovers of a demotion or a failover.
//!
//! Invariant: the broker restarts in its new role only after a successful response. After an error it
//! is as it was.

use super::dispatch::{respond_ok, send_error};
use super::executor::Executor;
use super::state::{BrokerState, HANDOVER_POLL_INTERVAL};
use crate::config::BrokerRole;
use crate::net::connection::Connection;
use ringmq_core::election::HandoverFailure;
use ringmq_schema::admin::ChangeRole;
use ringmq_schema::connection::RefusalArgs;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use std::rc::Rc;
use std::time::Duration;

/// The timeout of a handover that the controller asks for. It ends before a command's default one.
const REQUESTED_HANDOVER_TIMEOUT: Duration = Duration::from_secs(4);

type RoleChangeResult<T = ()> = Result<T, (Status, String)>;

/// A request that the master hand over.
struct HandoverRequest {
    /// The controller is to elect the successor.
    elects: bool,
    successor: Option<u32>,
    timeout: Duration,
}

pub(super) fn handle_change_role(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    frame: Frame<'_>,
) {
    let header = *frame.header;
    let request = change_role_or_plan_handover(executor, frame.table);
    let (executor, connection) = (Rc::clone(executor), Rc::clone(connection));
    executor.clone().tasks.spawn(async move {
        let result = match request {
            Ok(Some(request)) => hand_over(&executor, request).await,
            result => result.map(drop),
        };
        match result {
            Ok(()) => respond_ok(&executor, &connection, &header),
            Err((status, text)) => {
                send_error(&executor, &connection, &header, status, &text, &RefusalArgs::default());
            }
        }
        executor.end_of_turn_signal.set();
    });
}

/// Begins the handover that the controller has asked for, if any: the disk is full, or a client
/// that took this master for silent wants a failover.
pub(super) fn hand_over_if_requested(executor: &Rc<Executor>) {
    let Some(successor) = executor.state.control.take_requested_handover() else { return };
    let request = HandoverRequest { elects: true, successor, timeout: REQUESTED_HANDOVER_TIMEOUT };
    let executor = Rc::clone(executor);
    // A failure is logged, and nobody waits for it.
    executor.clone().tasks.spawn(async move { _ = hand_over(&executor, request).await });
}

/// Carries out a request at once, or returns the handover that it needs.
fn change_role_or_plan_handover(
    executor: &Executor,
    table: &[u8],
) -> RoleChangeResult<Option<HandoverRequest>> {
    let state = &executor.state;
    let broker = &state.config.broker;
    let invalid = |text: String| Err((Status::BadRequest, text));
    let Ok(request) = frame::read_table::<ChangeRole<'_>>(table) else {
        return invalid("malformed ChangeRole request".to_owned());
    };
    if state.is_learner() {
        return invalid(format!(
            "this broker is a learner of {broker}, and keeps its role while it runs: stop it, and \
             run `ringmq log promote`"
        ));
    }
    if request.alone() {
        if state.is_slave() || !state.control.restart_alone_if_lease_lost() {
            return invalid(format!(
                "this broker is not a master of {broker} that is waiting for unreachable slaves"
            ));
        }
        return Ok(None);
    }
    let elects = request.elects() && !request.leads();
    if state.control.has_controller() && !elects {
        let text = format!(
            "the controller elects the master of replica set {broker}: use `ringmq cluster \
             failover {broker}`"
        );
        return Err((Status::Unsupported, text));
    }
    if elects && (state.is_slave() || !state.control.has_controller()) {
        let text = format!("the controller has not confirmed this broker as master of {broker}");
        return Err((Status::NotReady, text));
    }
    match (request.leads(), state.is_slave()) {
        (true, true) => promote(executor, request.force()).map(|()| None),
        (true, false) => {
            invalid(format!("this broker is already the master of replica set {broker}"))
        }
        (false, true) => invalid(format!("this broker is a slave of {broker} already")),
        (false, false) if request.force() && !elects => {
            state.request_restart_in_role(BrokerRole::Slave);
            Ok(None)
        }
        (false, false) => {
            let to = Some(request.to()).filter(|to| *to != -1);
            let Ok(successor) = to.map(u32::try_from).transpose() else {
                return invalid(format!("{} is not a valid replica number", request.to()));
            };
            let timeout = Duration::from_millis(request.wait_ms().into());
            Ok(Some(HandoverRequest { elects, successor, timeout }))
        }
    }
}

fn promote(executor: &Executor, force: bool) -> RoleChangeResult {
    let state = &executor.state;
    if let Some(master) = state.control.master_address().filter(|_| !force) {
        let broker = &state.config.broker;
        let text = format!("{master} is the master of replica set {broker}: demote it first");
        return Err((Status::Denied, text));
    }
    let stats = |shard: usize, published| match executor.slot_of(shard as u16) {
        // The published statistics may be a second old.
        Some(slot) => executor.slots[slot].shard.borrow().metrics(),
        None => published,
    };
    let published = state.control.published_metrics().into_iter().enumerate();
    let mut stats = published.map(|(shard, published)| stats(shard, published.stats));
    let may_be_behind = stats.any(|it| it.is_in_doubt || it.seen_elsewhere_bytes > 0);
    if may_be_behind && !force {
        let text = "this slave was paused, restarted or behind when it last heard from its master, \
                    and may be missing acknowledged messages: promote another one, or start the \
                    old master again";
        return Err((Status::BadRequest, text.to_owned()));
    }
    if may_be_behind {
        let marked = state.data_dir.restored.mark_for_next_start();
        marked.map_err(|error| (Status::NotReady, format!("{error:#}")))?;
    }
    state.request_restart_in_role(BrokerRole::Auto);
    Ok(())
}

async fn hand_over(executor: &Executor, request: HandoverRequest) -> RoleChangeResult {
    let state: &BrokerState = &executor.state;
    let HandoverRequest { elects, successor, timeout } = request;
    let is_leaving = || (Status::NotReady, "the master is already handing over or stopping".into());
    let mut handover = state.new_handover(successor, timeout);
    if !state.control.begin_handover(&handover, false) {
        return Err(is_leaving());
    }
    let result = loop {
        if state.is_stopping() {
            return Err(is_leaving());
        }
        if let Some(result) = state.poll_handover(&mut handover) {
            break result;
        }
        executor.runtime.sleep(HANDOVER_POLL_INTERVAL).await;
    };
    // A broker without slaves can only be promoted again itself.
    let is_harmless = |failure: &_| *failure == HandoverFailure::NeverReplicated && !elects;
    if let Some(failure) = result.err().filter(|failure| !is_harmless(failure)) {
        state.control.cancel_handover(&handover);
        tracing::warn!("the handover is cancelled: {failure}");
        let flag = if elects { "--accept-loss" } else { "--force" };
        let text = format!(
            "{failure}, so the master continues and nothing has changed. Try again when a slave is \
             in sync, or with a longer --timeout; {flag} does not wait, and may lose acknowledged \
             messages"
        );
        return Err((Status::BadRequest, text));
    }
    if let Some(successor) = successor {
        state.control.name_successor(successor);
    }
    state.request_restart_in_role(BrokerRole::Slave);
    Ok(())
}

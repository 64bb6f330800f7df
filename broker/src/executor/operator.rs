//! Admin requests to the broker itself: queries of its version, settings and metrics, and changes
//! of settings and peers.
//!
//! Invariant: an executor never blocks on them. Metrics take long to encode, and a change waits for
//! the disk, so a thread does both.

use super::executor::Executor;
use super::mesh::MeshMessage;
use super::state::BrokerState;
use crate::config::live::{ConfigChangePlan, SettingDescription};
use crate::config::overrides::LIVE_KEYS;
use crate::control::{MetricsExporter, wall_ms};
use crate::net::connection::Connection;
use ringmq_core::metadata_sync::{add_peer_response, is_valid_broker_name};
use ringmq_core::settings::SettingOverridesRequest;
use ringmq_core::{ConnectionId, DataFormat};
use ringmq_schema::admin::{
    ChangeConfig, ChangeConfigAnswer, ChangeConfigAnswerArgs, ForgetPeerAnswer,
    ForgetPeerAnswerArgs, PeerName, QueryBroker, QueryBrokerAnswer, QueryBrokerAnswerArgs, Setting,
    SettingArgs,
};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::HOME_SHARD;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Whether this module handles the opcode.
pub(super) fn is_broker_admin_opcode(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::QueryBroker | Opcode::ChangeConfig | Opcode::ForgetPeer | Opcode::AddPeer
    )
}

/// A slave waits this long for a change that its master has just made.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of an admin request: a response, or a change to replicate first.
enum AdminOutcome {
    Response(Vec<u8>),
    /// The home shard responds once the replica set has the change.
    ReplicateSettingsFirst(Box<SettingOverridesRequest>),
}

/// Runs an admin request on another thread, and responds when it is done.
pub(super) fn spawn_request(
    executor: &Rc<Executor>,
    connection: &Rc<Connection>,
    frame: Frame<'_>,
) {
    let is_one_way = frame.header.is_one_way();
    let opcode = frame.header.opcode.get();
    let correlation = frame.header.correlation.get();
    let table = frame.table.to_vec();
    let state = Arc::clone(&executor.state);
    // Use a dedicated thread: the executor's threads may be needed for the log.
    let runtime = executor.runtime.with_own_thread_pool(1);
    let executor = Rc::clone(executor);
    let connection = Rc::clone(connection);
    executor.clone().tasks.spawn(async move {
        let name = runtime.name();
        let id = connection.id;
        let outcome = runtime.blocking(move || {
            let outcome = match Opcode::from_code(opcode) {
                Some(Opcode::AddPeer) => add_peer(&state, correlation, &table),
                Some(Opcode::ForgetPeer) => forget_peer(&state, correlation, &table),
                Some(Opcode::ChangeConfig) => change_config(&state, id, correlation, &table),
                _ => query_broker(&state, name, correlation, &table).map(AdminOutcome::Response),
            };
            outcome.unwrap_or_else(|reason| {
                let mut out = Vec::new();
                FrameBuilder::new().error_response(
                    &mut out,
                    opcode,
                    correlation,
                    Status::BadRequest,
                    &reason,
                );
                AdminOutcome::Response(out)
            })
        });
        match outcome.await {
            AdminOutcome::Response(_) if is_one_way => {}
            AdminOutcome::Response(response) => {
                executor.audit_responses(&connection, &response);
                connection.track_responses(&response);
                connection.push(&response, &[]);
                executor.schedule_flush(connection);
                executor.end_of_turn_signal.set();
            }
            AdminOutcome::ReplicateSettingsFirst(mut change) => {
                if is_one_way {
                    change.success_frame.clear();
                }
                let state = &executor.state;
                state.mesh.send(state.executor_of(HOME_SHARD), MeshMessage::Settings(change));
            }
        }
    });
}

fn query_broker(
    state: &BrokerState,
    runtime: &'static str,
    correlation: u64,
    table: &[u8],
) -> Result<Vec<u8>, String> {
    let request = read_request::<QueryBroker<'_>>(table)?;
    let metrics_text = request.metrics().then(|| scrape_metrics(state, runtime)).transpose()?;
    let mut out = Vec::new();
    FrameBuilder::new().response(&mut out, Opcode::QueryBroker.code(), correlation, 0, |fbb| {
        let settings =
            request.settings().then(|| encode_settings(fbb, &state.live_config.describe()));
        let peers = state.control.peer_store.stored_names();
        let peers: Vec<_> = peers.iter().map(|name| fbb.create_string(name)).collect();
        let args = QueryBrokerAnswerArgs {
            version: Some(fbb.create_string(env!("CARGO_PKG_VERSION"))),
            runtime: Some(fbb.create_string(runtime)),
            server_ms: wall_ms(),
            settings,
            metrics: metrics_text.map(|metrics_text| fbb.create_string(&metrics_text)),
            room_bytes: Some(state.disk_spaces.usable_bytes()),
            finalized: Some(state.data_dir.format() >= DataFormat::NEWEST),
            peers: Some(fbb.create_vector(&peers)),
            format_max: state.data_dir.format().0,
        };
        QueryBrokerAnswer::create(fbb, &args)
    });
    Ok(out)
}

fn add_peer(state: &BrokerState, correlation: u64, table: &[u8]) -> Result<AdminOutcome, String> {
    let peer = read_request::<PeerName<'_>>(table)?;
    let name = peer.broker();
    if !is_valid_broker_name(name) || name == state.config.broker {
        return Err("this is not the name of another broker".to_owned());
    }
    if !state.control.peer_store.peers().try_add_peer(name) {
        return Err(format!("broker {} has too many peers", state.config.broker));
    }
    state.control.known_logs.store_introduced(name, peer.data());
    state.control.peer_store.store().map_err(|error| format!("{error:#}"))?;
    Ok(AdminOutcome::Response(add_peer_response(&state.control.peer_store.peers(), correlation)))
}

fn forget_peer(
    state: &BrokerState,
    correlation: u64,
    table: &[u8],
) -> Result<AdminOutcome, String> {
    let name = read_request::<PeerName<'_>>(table)?.broker();
    let was_known = state.control.peer_store.peers().forget(name);
    state.control.peer_store.store().map_err(|error| format!("{error:#}"))?;
    let mut out = Vec::new();
    FrameBuilder::new().response(&mut out, Opcode::ForgetPeer.code(), correlation, 0, |fbb| {
        ForgetPeerAnswer::create(fbb, &ForgetPeerAnswerArgs { was_known })
    });
    Ok(AdminOutcome::Response(out))
}

fn read_request<
    'a,
    T: ringmq_schema::flatbuffers::Follow<'a> + ringmq_schema::flatbuffers::Verifiable + 'a,
>(
    table: &'a [u8],
) -> Result<T::Inner, String> {
    frame::read_table::<T>(table).map_err(|_| "malformed request".to_owned())
}

fn scrape_metrics(state: &BrokerState, runtime: &'static str) -> Result<String, String> {
    let config = &state.config;
    let shared = Arc::clone(&state.control);
    let scraped =
        MetricsExporter::new(&config.cluster, &config.broker, runtime, shared, state.dial.clone())
            .scrape();
    let text = scraped.map_err(|_| "the metrics could not be encoded".to_owned())?;
    Ok(ringmq_service::to_prometheus_text(&text))
}

fn change_config(
    state: &BrokerState,
    connection: ConnectionId,
    correlation: u64,
    table: &[u8],
) -> Result<AdminOutcome, String> {
    let request = read_request::<ChangeConfig<'_>>(table)?;
    let requested = request.settings().into_iter().flatten();
    let requested: Vec<_> = requested.map(|setting| (setting.key(), setting.value())).collect();
    let dry_run = request.dry_run();
    let respond = |settings: &[SettingDescription]| {
        let mut out = Vec::new();
        FrameBuilder::new().response(
            &mut out,
            Opcode::ChangeConfig.code(),
            correlation,
            0,
            |fbb| {
                let settings = Some(encode_settings(fbb, settings));
                ChangeConfigAnswer::create(fbb, &ChangeConfigAnswerArgs { settings })
            },
        );
        out
    };
    let plan = state.live_config.plan_change(&requested)?;
    if !state.is_slave() {
        let ConfigChangePlan { descriptions, overrides } = plan;
        let response = respond(&descriptions);
        let change = SettingOverridesRequest {
            connection,
            correlation,
            overrides,
            dry_run,
            success_frame: response,
        };
        return Ok(AdminOutcome::ReplicateSettingsFirst(Box::new(change)));
    }
    if !dry_run {
        await_change_from_master(state, &plan)?;
    }
    Ok(AdminOutcome::Response(respond(&plan.descriptions)))
}

/// Waits until this slave has the change from its master. Tools send a change to every replica, the
/// master first, and a slave only confirms it.
fn await_change_from_master(state: &BrokerState, plan: &ConfigChangePlan) -> Result<(), String> {
    let started = Instant::now();
    while !state.live_config.is_applied(plan) {
        if started.elapsed() > CHANGE_TIMEOUT {
            return Err(format!(
                "this slave takes its settings from the master of {}, and has not got this change \
                 from it",
                state.config.broker
            ));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

type SettingVector = Vector<'static, ForwardsUOffset<Setting<'static>>>;

fn encode_settings(
    fbb: &mut FlatBufferBuilder<'static>,
    settings: &[SettingDescription],
) -> WIPOffset<SettingVector> {
    let settings = settings.iter().map(|setting| {
        let args = SettingArgs {
            key: Some(fbb.create_string(setting.key)),
            value: Some(fbb.create_string(&setting.value)),
            source: Some(fbb.create_string(&setting.source)),
            changeable: LIVE_KEYS.contains(&setting.key),
            before: setting.previous_value.as_ref().map(|before| fbb.create_string(before)),
        };
        Setting::create(fbb, &args)
    });
    let settings: Vec<_> = settings.collect();
    fbb.create_vector(&settings)
}

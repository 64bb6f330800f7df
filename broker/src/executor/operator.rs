//! What operators ask a broker itself: its version, settings and figures, and changes of settings and
//! of its peers.
//!
//! Invariant: an executor never waits for it. Figures take long to write as text, and a change waits
//! for the disk, so a thread does both.

use super::executor::Executor;
use super::mesh::Parcel;
use super::state::BrokerState;
use crate::config::live::{Plan, Shown};
use crate::config::overrides::LIVE;
use crate::control::{Scraper, wall_ms};
use crate::disk::recovery::last_page;
use crate::net::connection::Connection;
use ringmq_core::exchange::{add_peer_response, is_peer_name};
use ringmq_core::settings::SettingsChange;
use ringmq_core::{ConnectionId, Format};
use ringmq_schema::admin::{
    ChangeConfig, ChangeConfigAnswer, ChangeConfigAnswerArgs, ForgetPeerAnswer,
    ForgetPeerAnswerArgs, PeerName, QueryBroker, QueryBrokerAnswer, QueryBrokerAnswerArgs,
    SeenNameServer, SeenNameServerArgs, Setting, SettingArgs,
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

/// Whether these requests are for this module.
pub(super) fn answers(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::QueryBroker | Opcode::ChangeConfig | Opcode::ForgetPeer | Opcode::AddPeer
    )
}

/// A slave waits this long for a change that its master has just made.
const CHANGE_PATIENCE: Duration = Duration::from_secs(2);

/// What follows from a request.
enum Outcome {
    Answer(Vec<u8>),
    /// The home shard answers, when the replica set has the change.
    Replicate(Box<SettingsChange>),
}

/// Begins with a request, and answers it when it is done.
pub(super) fn begin(executor: &Rc<Executor>, connection: &Rc<Connection>, frame: Frame<'_>) {
    let is_one_way = frame.header.is_one_way();
    let (opcode, correlation) = (frame.header.opcode.get(), frame.header.correlation.get());
    let (table, state) = (frame.table.to_vec(), Arc::clone(&executor.state));
    // Its own thread: the executor's threads may be needed for the log.
    let runtime = executor.runtime.with_threads(1);
    let (executor, connection) = (Rc::clone(executor), Rc::clone(connection));
    executor.clone().tasks.spawn(async move {
        let (name, id) = (runtime.name(), connection.id);
        let outcome = runtime.blocking(move || {
            let outcome = match Opcode::from_code(opcode) {
                Some(Opcode::AddPeer) => add_peer(&state, correlation, &table),
                Some(Opcode::ForgetPeer) => forget_peer(&state, correlation, &table),
                Some(Opcode::ChangeConfig) => change(&state, (id, correlation), &table),
                _ => query(&state, name, correlation, &table).map(Outcome::Answer),
            };
            outcome.unwrap_or_else(|reason| {
                let mut out = Vec::new();
                FrameBuilder::new().refuse(
                    &mut out,
                    opcode,
                    correlation,
                    Status::BadRequest,
                    &reason,
                );
                Outcome::Answer(out)
            })
        });
        match outcome.await {
            Outcome::Answer(_) if is_one_way => {}
            Outcome::Answer(answer) => {
                executor.audit_answers(&connection, &answer);
                connection.answered(&answer);
                connection.push(&answer, &[]);
                executor.to_flush(connection);
                executor.turn.set();
            }
            Outcome::Replicate(mut change) => {
                if is_one_way {
                    change.response.clear();
                }
                let state = &executor.state;
                state.mesh.send(state.executor_of(HOME_SHARD), Parcel::Settings(change));
            }
        }
    });
}

fn query(
    state: &BrokerState,
    runtime: &'static str,
    correlation: u64,
    table: &[u8],
) -> Result<Vec<u8>, String> {
    let request = read::<QueryBroker<'_>>(table)?;
    let figures = request.metrics().then(|| metrics(state, runtime)).transpose()?;
    let mut out = Vec::new();
    FrameBuilder::new().answer(&mut out, Opcode::QueryBroker.code(), correlation, 0, |fbb| {
        let settings = request.settings().then(|| write(fbb, &state.live.show()));
        let seen = state.control.name_servers().into_values().map(|(name, features)| {
            let name = Some(fbb.create_string(&name));
            SeenNameServer::create(fbb, &SeenNameServerArgs { name, features })
        });
        let seen: Vec<_> = seen.collect();
        let peers = state.control.roster.stored();
        let peers: Vec<_> = peers.iter().map(|name| fbb.create_string(name)).collect();
        let args = QueryBrokerAnswerArgs {
            version: Some(fbb.create_string(env!("CARGO_PKG_VERSION"))),
            runtime: Some(fbb.create_string(runtime)),
            server_ms: wall_ms(),
            settings,
            metrics: figures.map(|figures| fbb.create_string(&figures)),
            room_bytes: Some(state.rooms.usable_bytes()),
            name_servers: Some(fbb.create_vector(&seen)),
            finalized: Some(state.data.format_max() >= Format::NEWEST),
            peers: Some(fbb.create_vector(&peers)),
        };
        QueryBrokerAnswer::create(fbb, &args)
    });
    Ok(out)
}

fn add_peer(state: &BrokerState, correlation: u64, table: &[u8]) -> Result<Outcome, String> {
    let name = read::<PeerName<'_>>(table)?.broker();
    if !is_peer_name(name) || name == state.config.broker {
        return Err("this is not the name of another broker".to_owned());
    }
    if !state.control.roster.with(|peers, now_us| peers.add(name, now_us)) {
        return Err(format!("broker {} has too many peers", state.config.broker));
    }
    state.control.roster.store().map_err(|error| format!("{error:#}"))?;
    Ok(Outcome::Answer(add_peer_response(&state.control.roster.peers(), correlation)))
}

fn forget_peer(state: &BrokerState, correlation: u64, table: &[u8]) -> Result<Outcome, String> {
    let name = read::<PeerName<'_>>(table)?.broker();
    let was_known = state.control.roster.peers().forget(name);
    state.control.roster.store().map_err(|error| format!("{error:#}"))?;
    let mut out = Vec::new();
    FrameBuilder::new().answer(&mut out, Opcode::ForgetPeer.code(), correlation, 0, |fbb| {
        ForgetPeerAnswer::create(fbb, &ForgetPeerAnswerArgs { was_known })
    });
    Ok(Outcome::Answer(out))
}

fn read<
    'a,
    T: ringmq_schema::flatbuffers::Follow<'a> + ringmq_schema::flatbuffers::Verifiable + 'a,
>(
    table: &'a [u8],
) -> Result<T::Inner, String> {
    frame::read_table::<T>(table).map_err(|_| "malformed request".to_owned())
}

fn metrics(state: &BrokerState, runtime: &'static str) -> Result<String, String> {
    let (config, shared) = (&state.config, Arc::clone(&state.control));
    let scraped =
        Scraper::new((&config.cluster, &config.broker), runtime, (shared, state.dial.clone()))
            .scrape();
    let text = scraped.map_err(|_| "the metrics could not be encoded".to_owned())?;
    Ok(ringmq_service::plain(&text))
}

fn change(
    state: &BrokerState,
    (connection, correlation): (ConnectionId, u64),
    table: &[u8],
) -> Result<Outcome, String> {
    let request = read::<ChangeConfig<'_>>(table)?;
    let wanted = request.settings().into_iter().flatten();
    let wanted: Vec<_> = wanted.map(|setting| (setting.key(), setting.value())).collect();
    let (live, dry_run) = (&state.live, request.dry_run());
    let respond = |settings: &[Shown]| {
        let mut out = Vec::new();
        FrameBuilder::new().answer(&mut out, Opcode::ChangeConfig.code(), correlation, 0, |fbb| {
            let settings = Some(write(fbb, settings));
            ChangeConfigAnswer::create(fbb, &ChangeConfigAnswerArgs { settings })
        });
        out
    };
    // A broker that never had a slave leaves its log readable for older releases.
    let is_in_set = live.is_shared() || last_page(&state.data.shard_path(HOME_SHARD)).is_some();
    if is_in_set && !state.follows() {
        let Plan { shown, overrides, .. } = live.plan(&wanted, true)?;
        let response = respond(&shown);
        let change = SettingsChange { connection, correlation, overrides, dry_run, response };
        return Ok(Outcome::Replicate(Box::new(change)));
    }
    if live.is_shared() {
        let plan = live.plan(&wanted, true)?;
        if !dry_run {
            await_master(state, &plan)?;
        }
        return Ok(Outcome::Answer(respond(&plan.shown)));
    }
    // Also on a slave whose master has told it no settings: that master may run 0.2.0.
    let shown = live.change(&wanted, dry_run)?;
    if !dry_run {
        state.settings_changed();
    }
    Ok(Outcome::Answer(respond(&shown)))
}

/// Tools ask every replica for a change, the master first. A slave only confirms it.
fn await_master(state: &BrokerState, plan: &Plan) -> Result<(), String> {
    let begun = Instant::now();
    while !state.live.has(plan) {
        if begun.elapsed() > CHANGE_PATIENCE {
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

type Settings = Vector<'static, ForwardsUOffset<Setting<'static>>>;

fn write(fbb: &mut FlatBufferBuilder<'static>, settings: &[Shown]) -> WIPOffset<Settings> {
    let settings = settings.iter().map(|shown| {
        let args = SettingArgs {
            key: Some(fbb.create_string(shown.key)),
            value: Some(fbb.create_string(&shown.value)),
            source: Some(fbb.create_string(&shown.source)),
            changeable: LIVE.contains(&shown.key),
            before: shown.before.as_ref().map(|before| fbb.create_string(before)),
        };
        Setting::create(fbb, &args)
    });
    let settings: Vec<_> = settings.collect();
    fbb.create_vector(&settings)
}

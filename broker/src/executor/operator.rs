//! What operators ask a broker itself: its version, settings and figures, and changes of settings.
//!
//! Invariant: an executor never waits for it. Figures take long to write as text, and a change waits
//! for the disk, so a thread does both.

use super::executor::Executor;
use super::state::BrokerState;
use crate::config::live::{LIVE, Shown};
use crate::control::{Scraper, wall_ms};
use crate::net::connection::Connection;
use ringmq_schema::admin::{
    ChangeConfig, ChangeConfigAnswer, ChangeConfigAnswerArgs, QueryBroker, QueryBrokerAnswer,
    QueryBrokerAnswerArgs, Setting, SettingArgs,
};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use std::rc::Rc;
use std::sync::Arc;

/// Whether these requests are for this module.
pub(super) fn answers(opcode: Opcode) -> bool {
    matches!(opcode, Opcode::QueryBroker | Opcode::ChangeConfig)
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
        let name = runtime.name();
        let answer = runtime.blocking(move || answer(&state, name, (opcode, correlation), &table));
        let answer = answer.await;
        if !is_one_way {
            executor.audit_answers(&connection, &answer);
            connection.answered(&answer);
            connection.push(&answer, &[]);
            executor.to_flush(connection);
            executor.turn.set();
        }
    });
}

fn answer(
    state: &BrokerState,
    runtime: &'static str,
    (opcode, correlation): (u16, u64),
    table: &[u8],
) -> Vec<u8> {
    let (mut frames, mut out) = (FrameBuilder::new(), Vec::new());
    let refused = if opcode == Opcode::ChangeConfig.code() {
        change(state, table).map(|settings| {
            frames.answer(&mut out, opcode, correlation, 0, |fbb| {
                let settings = Some(write(fbb, &settings));
                ChangeConfigAnswer::create(fbb, &ChangeConfigAnswerArgs { settings })
            });
        })
    } else {
        read::<QueryBroker<'_>>(table).and_then(|request| {
            let figures = request.metrics().then(|| metrics(state, runtime)).transpose()?;
            frames.answer(&mut out, opcode, correlation, 0, |fbb| {
                let settings = request.settings().then(|| write(fbb, &state.live.show()));
                let args = QueryBrokerAnswerArgs {
                    version: Some(fbb.create_string(env!("CARGO_PKG_VERSION"))),
                    runtime: Some(fbb.create_string(runtime)),
                    server_ms: wall_ms(),
                    settings,
                    metrics: figures.map(|figures| fbb.create_string(&figures)),
                };
                QueryBrokerAnswer::create(fbb, &args)
            });
            Ok(())
        })
    };
    if let Err(reason) = refused {
        out.clear();
        frames.refuse(&mut out, opcode, correlation, Status::BadRequest, &reason);
    }
    out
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

fn change(state: &BrokerState, table: &[u8]) -> Result<Vec<Shown>, String> {
    let request = read::<ChangeConfig<'_>>(table)?;
    let wanted = request.settings().into_iter().flatten();
    let wanted: Vec<_> = wanted.map(|setting| (setting.key(), setting.value())).collect();
    let changed = state.live.change(&wanted, request.dry_run())?;
    if !request.dry_run() {
        for Shown { key, value, before, .. } in &changed {
            tracing::info!(key, value, before, "a setting was changed");
        }
        state.room.set(&state.live.config());
        (0..state.executors).for_each(|executor| state.mesh.ring(executor));
    }
    Ok(changed)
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

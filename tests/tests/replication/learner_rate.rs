//! Measures whether a learner keeps up behind a long link, and what it costs its master.
//!
//! Two brokers take turns under the same open-loop load of `ringmq bench`, and one has a learner. Only the
//! link runs in the test's process. The short form only shows that the measurement works.
//!
//! With `TEST_SCALE=50`, each broker has five turns of 10 s at 50 MiB/s. `RINGMQ_LEARNER_DIR` is a
//! directory for the learner's, on another disk than `TMPDIR`.
#![cfg(target_os = "linux")]

use ringmq_test_kit::proxy::TcpProxy;
use ringmq_test_kit::{Cluster, TestRuntime, TestServer};
use ringmq_test_support::extent::scaled;
use ringmq_tests::print_uncaptured;
use serde_json::Value;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

const ROUND_TRIP: Duration = Duration::from_millis(100);
const MIB: f64 = (1 << 20) as f64;
/// Each has a body of 1 KiB.
const BATCH_MESSAGES: u64 = 32;
/// A broker publishes its metrics this often.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The result of one broker's turn.
struct Turn {
    mib_per_second: f64,
    p99_us: f64,
    is_saturated: bool,
    /// The learner's lag in each second.
    lag_mib: Vec<f64>,
}

/// The rate of one connection through the link, in MiB/s. A learner has one for each shard.
fn link_capacity(mib: u64) -> f64 {
    let runtime = TestRuntime::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = TcpProxy::start(&runtime, listener.local_addr().unwrap());
    proxy.delay(ROUND_TRIP);
    let mut caller = TcpStream::connect(proxy.address()).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    let started = Instant::now();
    std::thread::spawn(move || {
        let block = vec![7; 1 << 20];
        (0..mib).for_each(|_| server.write_all(&block).unwrap());
    });
    assert_eq!(std::io::copy(&mut caller, &mut std::io::sink()).unwrap(), mib << 20);
    mib as f64 / (started.elapsed() - ROUND_TRIP / 2).as_secs_f64()
}

/// Gives a broker the product's sizes instead of the kit's. Three brokers share the CPUs.
fn use_default_sizes(broker: &TestServer) {
    for flag in ["--segment-bytes", "--zero-ahead-bytes"] {
        broker.remove_flag(flag);
    }
    broker.set_flags(&["--pin=false"]);
}

fn run_turn(cluster: &Cluster, learner: Option<&TestServer>, mib: u64, seconds: u64) -> Turn {
    let out = cluster.directory().join("run");
    let load = format!("--rate {} --batch {BATCH_MESSAGES} --duration {seconds}s", mib << 10);
    let bench = cluster.cli(&format!("bench produce --no-check --warmup 500ms {load} --out"));
    let bench = bench.arg(&out).env("XDG_CACHE_HOME", &out);
    let mut lag_mib = Vec::new();
    let output = std::thread::scope(|scope| {
        let running = scope.spawn(|| bench.output());
        while !running.is_finished() {
            std::thread::sleep(SAMPLE_INTERVAL);
            lag_mib.extend(learner.map(|it| it.metric("ringmq_replica_lag_bytes") / MIB));
        }
        running.join().unwrap()
    });
    // With 3, the generator has fallen behind its schedule.
    assert!(matches!(output.code, Some(0 | 3)), "{output:?}");
    let report: Value =
        serde_json::from_slice(&std::fs::read(out.join("run.json")).unwrap()).unwrap();
    Turn {
        mib_per_second: report["produce"]["bytes_per_second"].as_f64().unwrap() / MIB,
        p99_us: report["produce"]["response"]["p99_us"].as_f64().unwrap(),
        is_saturated: output.code == Some(3),
        lag_mib,
    }
}

#[test]
fn a_learner_behind_a_long_link_gets_the_whole_load() {
    let mib = scaled(1);
    let seconds = scaled(1).min(10);
    let mut text = format!("learner: the link carries {:.0} MiB/s", link_capacity(4 * mib));
    let clusters = [(); 2].map(|()| Cluster::builder().broker("a").build());
    for cluster in &clusters {
        use_default_sizes(cluster.broker("a"));
        cluster.start_all();
    }
    let other_disk =
        std::env::var_os("RINGMQ_LEARNER_DIR").map(|it| tempfile::tempdir_in(it).unwrap());
    let learner = clusters[0].learner_behind_proxy("a", "learner");
    other_disk.iter().for_each(|it| learner.set_flag("--data-dir", it.path().display()));
    use_default_sizes(&learner);
    learner.proxy().delay(ROUND_TRIP);
    learner.start();
    let mut ratios = Vec::new();
    for round in 0..scaled(1).min(5) as usize {
        let mut p99_us = [0.0; 2];
        for side in [round % 2, 1 - round % 2] {
            clusters[0].wait_for_learner("a");
            let turn = run_turn(&clusters[side], (side == 0).then_some(&learner), mib, seconds);
            p99_us[side] = turn.p99_us;
            let rate = turn.mib_per_second;
            text += &format!("\n  round {round}: {rate:.1} MiB/s, p99 {:.0} us", turn.p99_us);
            text += if turn.is_saturated { " (saturated)" } else { "" };
            text += &match side {
                0 => format!(", the learner's lag in MiB {:.1?}", turn.lag_mib),
                _ => " without a learner".to_owned(),
            };
        }
        ratios.push(p99_us[0] / p99_us[1]);
    }
    ratios.sort_by(f64::total_cmp);
    let median = ratios[ratios.len() / 2];
    print_uncaptured(format!("{text}\n  p99 with a learner: {median:.2} times, of {ratios:.2?}"));
    clusters[0].wait_for_learner("a");
}

//! A broker process with real TCP and a real disk: messages in, durable, and out; start and stop.

use crate::wire::{BrokerProcess, RawConnection, data_dir};
use ringmq_schema::placement::shard_of_queue;
use ringmq_test_support::WAIT_TIMEOUT;
use std::io::Read;
use std::time::{Duration, Instant};

const ANY: u16 = u16::MAX;

/// promise: ack-is-durable
#[test]
fn what_was_acknowledged_is_there_after_kill_9() {
    let dir = BrokerProcess::temp_dir();
    let mut sent = Vec::new();
    let mut topic = 0;
    for round in 0..4u32 {
        let broker = BrokerProcess::start(&data_dir(&dir), &["--shards", "2", "--cores", "2"]);
        let mut wire = RawConnection::connect(&broker.address, ANY);
        let created = wire.create_topic("orders", 4);
        assert!(round == 0 || created == topic, "it is the same topic after a restart");
        topic = created;
        for queue in 0..4 {
            let before: Vec<_> = sent.iter().filter(|(q, _)| *q == queue).collect();
            let shard = shard_of_queue(topic, queue, 2);
            let mut found = Vec::new();
            while found.len() < before.len() {
                let more = wire.fetch(topic, queue, shard, found.len() as u64);
                assert!(!more.is_empty(), "round {round}: {} of {}", found.len(), before.len());
                found.extend(more);
            }
            assert!(found.iter().eq(before.iter().map(|(_, body)| body)));
            for batch in 0..20u32 {
                let body = format!("{round}-{queue}-{batch}").into_bytes();
                let large = vec![batch as u8; 3000 * batch as usize];
                wire.produce(topic, queue, shard, &[&body, &large]).unwrap();
                sent.extend([(queue, body), (queue, large)]);
            }
        }
        broker.kill();
    }
    assert_eq!(sent.len(), 4 * 4 * 40);
}

#[test]
fn segments_roll_and_old_messages_come_from_the_disk() {
    let dir = BrokerProcess::temp_dir();
    let flags = ["--shards", "1", "--tail-cache-bytes", "1 MiB", "--segment-bytes", "4 MiB"];
    let broker = BrokerProcess::start(&data_dir(&dir), &flags);
    let mut wire = RawConnection::connect(&broker.address, 0);
    let topic = wire.create_topic("orders", 1);
    let body = |i: u32| vec![(i % 251) as u8; 100_000];
    for i in 0..200 {
        assert_eq!(wire.produce(topic, 0, 0, &[&body(i)]), Ok(u64::from(i)));
    }
    let mut at = 0;
    while at < 200 {
        let found = wire.fetch(topic, 0, 0, u64::from(at));
        assert!(!found.is_empty());
        for found in found {
            assert!(found == body(at), "message {at}");
            at += 1;
        }
    }
    assert_eq!(broker.terminate(), Some(0));
    assert!(std::fs::read_dir(data_dir(&dir).join("shard-0000")).unwrap().count() >= 5);
}

#[test]
fn the_memory_of_a_grown_tail_cache_goes_back_to_the_system() {
    // Blocks of less and of more than a huge page.
    std::thread::scope(|scope| {
        scope.spawn(|| assert_cache_grows_and_shrinks(900_000));
        assert_cache_grows_and_shrinks(3_000_000);
    });
}

fn assert_cache_grows_and_shrinks(body_bytes: usize) {
    let dir = BrokerProcess::temp_dir();
    let flags = [
        "--shards=1",
        "--ready-memory-bytes=8 MiB",
        "--tail-cache-bytes=1 MiB",
        "--tail-cache-growth-bytes=256 MiB",
        "--tail-cache-growth-time=15s",
    ];
    let broker = BrokerProcess::start(&data_dir(&dir), &flags);
    let used_mib = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", broker.id())).unwrap();
        let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
        kib.unwrap().parse::<u64>().unwrap() >> 10
    };
    let mut wire = RawConnection::connect(&broker.address, 0);
    let topic = wire.create_topic("orders", 1);
    let body = vec![7; body_bytes];
    wire.create_group_at_offset_zero("billing", topic);
    let before = used_mib();
    let mut sent = 0;
    while used_mib() < before + 64 {
        assert!(sent < 1000, "the cache does not grow: are 1.5 GiB of memory available?");
        sent = wire.produce(topic, 0, 0, &[&body]).unwrap() + 1;
    }
    let started = Instant::now();
    while used_mib() > before + 40 {
        assert!(started.elapsed() < Duration::from_secs(120), "{} MiB after {before}", used_mib());
        std::thread::sleep(Duration::from_millis(50));
    }
    for offset in 0..sent {
        assert!(wire.fetch(topic, 0, 0, offset)[0] == body, "message {offset}");
    }
}

#[test]
fn a_request_at_the_wrong_shard_is_forwarded() {
    // Executors with a CPU of their own poll busily.
    for pin in ["--pin=false", "--pin=true"] {
        assert_requests_are_forwarded(pin);
    }
}

fn assert_requests_are_forwarded(pin: &str) {
    let dir = BrokerProcess::temp_dir();
    let broker = BrokerProcess::start(&data_dir(&dir), &["--shards", "3", "--cores", "2", pin]);
    let mut wires: Vec<RawConnection> =
        (0..3).map(|shard| RawConnection::connect(&broker.address, shard)).collect();
    let topic = wires[2].create_topic("orders", 6);
    for queue in 0..6 {
        let shard = shard_of_queue(topic, queue, 3);
        for (number, wire) in wires.iter_mut().enumerate() {
            let offset = wire.produce(topic, queue, shard, &[b"hello"]);
            assert_eq!(offset, Ok(number as u64), "queue {queue} of shard {shard}");
        }
        for wire in &mut wires {
            assert_eq!(wire.fetch(topic, queue, shard, 0), [b"hello"; 3]);
        }
    }
    // Without messages the executors go to sleep: a fifth of a second passes with almost no CPU
    // time.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let before = broker.cpu_ticks();
        std::thread::sleep(Duration::from_millis(200));
        if broker.cpu_ticks() - before <= 4 {
            break;
        }
        assert!(Instant::now() < deadline, "the cores find no sleep");
    }
}

#[test]
fn sigterm_shuts_down_gracefully_and_nothing_is_lost() {
    let dir = BrokerProcess::temp_dir();
    let broker = BrokerProcess::start(&data_dir(&dir), &["--shards", "2", "--flush", "async"]);
    assert!(
        broker.ready_line.starts_with("ready broker=broker-a listen=127.0.0.1:"),
        "{}",
        broker.ready_line
    );
    let mut wire = RawConnection::connect(&broker.address, ANY);
    let topic = wire.create_topic("orders", 1);
    let shard = shard_of_queue(topic, 0, 2);
    wire.produce(topic, 0, shard, &[b"one", b"two"]).unwrap();
    let idle = RawConnection::connect(&broker.address, 1);
    assert_eq!(broker.terminate(), Some(0));
    assert!(wire.is_closed());
    drop(idle);
    let broker = BrokerProcess::start(&data_dir(&dir), &[]);
    let mut wire = RawConnection::connect(&broker.address, shard);
    assert_eq!(wire.fetch(topic, 0, shard, 0), [b"one", b"two"]);
}

#[test]
fn a_relative_data_directory_is_fine() {
    let dir = BrokerProcess::temp_dir();
    let mut command = BrokerProcess::command(std::path::Path::new("data"));
    command.args(["--shards", "1"]).current_dir(dir.path());
    let broker = BrokerProcess::spawn(command);
    let mut wire = RawConnection::connect(&broker.address, 0);
    let topic = wire.create_topic("orders", 1);
    assert_eq!(wire.produce(topic, 0, 0, &[b"hello"]), Ok(0));
}

#[test]
fn a_second_broker_on_the_same_directory_or_port_fails_with_a_reason() {
    let dir = BrokerProcess::temp_dir();
    let broker = BrokerProcess::start(&data_dir(&dir), &[]);
    let failed_start = |data: &std::path::Path, flags: &[&str]| {
        let mut command = BrokerProcess::command(data);
        command.args(flags).stderr(std::process::Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut text = String::new();
        child.stderr.take().unwrap().read_to_string(&mut text).unwrap();
        (child.wait().unwrap().code(), text)
    };
    let (code, text) = failed_start(&data_dir(&dir), &[]);
    assert!(code == Some(1) && text.contains(&broker.id().to_string()), "{code:?} {text}");
    let other = BrokerProcess::temp_dir();
    let port = broker.address.rsplit_once(':').unwrap().1;
    let (code, text) = failed_start(&data_dir(&other), &["--port", port]);
    assert!(code == Some(1) && text.contains("in use by another process"), "{code:?} {text}");
    let (code, text) = failed_start(&data_dir(&other), &["--listen", "0.0.0.0"]);
    assert!(code == Some(2) && text.contains("--insecure"), "{code:?} {text}");
    let other = BrokerProcess::temp_dir();
    let slave = ["--role", "slave", "--broker-id", "1", "--master", &broker.address];
    let (code, text) =
        failed_start(&data_dir(&other), &[&slave[..], &["--cluster", "other"]].concat());
    assert!(code == Some(1) && text.contains("start it with --cluster"), "{code:?} {text}");
    let (code, text) = failed_start(std::path::Path::new("/proc/ringmq"), &[]);
    assert!(code == Some(1) && text.contains("data directory"), "{code:?} {text}");
}

#[test]
fn check_config_reports_invalid_and_suspicious_settings() {
    let check = |flags: &[&str]| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_ringmq-broker"));
        let output = command.arg("--check-config").args(flags).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    for flag in ["--retention", "--keep-deleted-keys", "--deletion-grace"] {
        let (code, stderr) = check(&[flag, "72"]);
        assert!(code == Some(2) && stderr.contains("72 needs a unit"), "{stderr}");
    }
    let (code, stderr) = check(&["--idle-timeout", "72"]);
    assert!(code == Some(0) && stderr.contains("72 is read as 72 seconds"), "{stderr}");
    let (code, stderr) = check(&["--namesrv", "127.0.0.1"]);
    assert!(code == Some(2) && stderr.contains("not a valid host:port"), "{stderr}");
    assert_eq!(check(&["--namesrv", "[::1]:9876;names:9876"]).0, Some(0));
    assert_eq!(check(&["--namesrv", "http://config/names?a;b"]).0, Some(0));
    for (flag, value, reason) in [
        ("--namesrv", "names:9876;http://config/", "cannot be combined"),
        ("--cluster-key-file", "/nowhere/key", "/nowhere/key"),
        ("--namesrv", "https://config/", "TLS"),
        ("--namesrv-url", "names:9876", "not a URL"),
        ("--namesrv-poll", "0", "10 ms to 1 h"),
        ("--namesrv-url-timeout", "0", "above 0"),
    ] {
        let (code, stderr) = check(&[flag, value]);
        assert!(code == Some(2) && stderr.contains(reason), "{flag}={value}: {stderr}");
    }
}

//! The test kit does what tests rely on.

use ringmq_test_kit::numbered::{NumberFindings, NumberedMessages, number_of};
use ringmq_test_kit::proxy::TcpProxy;
use ringmq_test_kit::{Cluster, ServerProcess, TestRuntime, WAIT_TIMEOUT};
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

#[test]
fn a_replica_set_behind_proxies_fails_over_and_keeps_its_numbered_messages() {
    let cluster = Cluster::builder()
        .controller()
        .replica_set("a", 3)
        .master_flags(&["--role=sync_master"])
        .proxies()
        .gateway()
        .topic("orders", 4)
        .start();
    let sent = cluster.send_numbered("orders", 1_000);
    let first = cluster.master("a");
    first.kill();
    assert_ne!(cluster.master("a").address(), first.address());
    cluster.cli("topic stats orders").eventually_succeeds();
    cluster.assert_stored(&sent);

    first.start();
    cluster.wait_until_in_sync("a");
    cluster.assert_stored(&cluster.send_numbered("orders", 10));
    let gateway = cluster.gateway();
    assert_eq!(gateway.address(), gateway.address());
    gateway.stop();
}

#[test]
fn a_message_that_is_gone_is_named() {
    let cluster = Cluster::builder().broker("a").topic("orders", 1).start();
    let first = cluster.send_numbered("orders", 1);
    cluster.cli("topic purge orders --yes").succeeds();
    let others = cluster.send_numbered("orders", 9);
    let all = NumberedMessages { numbers: first.numbers.start..others.numbers.end, ..first };
    let findings = all.check(cluster.pull_topic("orders").unwrap().iter().filter_map(number_of));
    assert_eq!(findings.to_string(), "1 lost [0], 0 repeated [], 0 out of order []");
    assert_ne!(cluster.cli("topic describe absent").output().code, Some(0));
    assert!(cluster.cli("topic ls").json().to_string().contains("orders"));
}

#[test]
fn one_lost_message_is_named() {
    let check = ringmq_test_kit::numbered::check_none_lost;
    assert_eq!(check(0..100, (|_| true) as fn(&u64) -> bool), Ok(()));
    assert_eq!(check(0..100, |number| *number != 99), Err("1 lost: [99]".to_owned()));
}

#[test]
fn order_counts_only_within_a_message_group() {
    let sent = NumberedMessages { topic: String::new(), numbers: 0..10 };
    assert!(sent.check([7, 6, 5, 4, 3, 2, 1, 0, 9, 8, 10]).is_clean());
    let expected = NumberFindings { lost: vec![7], repeated: vec![1], out_of_order: vec![0] };
    assert_eq!(sent.check([8, 0, 1, 2, 3, 4, 5, 6, 9, 1]), expected);
}

#[test]
fn the_proxy_delays_throttles_stalls_and_cuts_an_open_connection() {
    let runtime = TestRuntime::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = TcpProxy::start(&runtime, listener.local_addr().unwrap());
    let mut caller = TcpStream::connect(proxy.address()).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    // No speed of the machine can make a transfer take less than these lower bounds.
    let mut transfer_time = |bytes: usize| {
        let started = Instant::now();
        caller.write_all(&vec![7; bytes]).unwrap();
        server.read_exact(&mut vec![0; bytes]).unwrap();
        started.elapsed()
    };
    proxy.delay(Duration::from_millis(200));
    assert!(transfer_time(1) >= Duration::from_millis(100));
    proxy.heal();
    proxy.throttle(200_000);
    assert!(transfer_time(60_000) >= Duration::from_millis(150));
    proxy.heal();

    proxy.stall();
    caller.write_all(b"x").unwrap();
    server.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    assert_eq!(server.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    proxy.heal();
    assert_eq!(server.read(&mut [0]).unwrap(), 1);

    caller.shutdown(Shutdown::Write).unwrap();
    assert_eq!(server.read(&mut [0]).unwrap(), 0);
    server.write_all(b"y").unwrap();
    assert_eq!(caller.read(&mut [0]).unwrap(), 1, "a response follows a half close");

    proxy.cut();
    proxy.heal();
    caller.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    assert_eq!(caller.read(&mut [0]).unwrap(), 0);
}

#[test]
#[should_panic(expected = "server has panicked: thread 'worker' panicked at a.rs")]
fn a_panic_in_the_log_of_a_server_fails_its_test() {
    let mut command = Command::new("sh");
    command.args(["-c", "echo \"thread 'worker' panicked at a.rs:1:1:\" >&2"]);
    ServerProcess::spawn("server", command).unwrap().wait_for_output("a.rs");
}

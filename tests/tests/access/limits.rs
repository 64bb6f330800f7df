//! Limits of a user on topics, groups, stored bytes and delayed messages.

use super::teams::{log_in, start_team_cluster, team_user};
use ringmq::{Client, Compression, ErrorKind, Filter, GroupSpec, Message, Queue, TopicSpec};
use ringmq_test_kit::messages::{send_all, wait_for_topic};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, until, until_ok};
use std::time::Duration;

/// Sends to a queue of `TEAM-orders`. `false`: a limit that this option sets has rejected the
/// message.
async fn is_send_within_limit(
    client: &Client,
    message: Message,
    queue: u32,
    limit_option: &str,
) -> bool {
    let queue = Queue::new(message.topic(), "a", queue);
    let producer = client.producer("p").timeout(Duration::from_millis(500)).build().await.unwrap();
    until_ok("the broker responds in time", async || {
        match producer.send(message.clone().queue(queue.clone())).await {
            Ok(_) => Ok(true),
            Err(error) if error.to_string().contains(limit_option) => Ok(false),
            Err(error) => Err(error),
        }
    })
    .await
}

/// promise: bounded
#[test]
fn topics_and_groups_are_limited_however_they_are_created() {
    let cluster = start_team_cluster(&["a", "b"]);
    cluster.cli("user alter alpha --max-topics=2 --max-groups=1").succeeds();
    // Another change keeps the limits.
    cluster.cli("acl create alpha --allow get --cluster").succeeds();
    assert!(cluster.cli("user describe alpha").succeeds().contains("TOPICS MAX"));
    cluster.block_on(async {
        let alpha = log_in(&cluster, "alpha").await;
        let omega = log_in(&cluster, "omega").await;
        let create = async |client: &Client, name: &str| {
            client.admin().create_topic(TopicSpec::new(name)).await
        };
        create(&alpha, "alpha-2").await.unwrap();
        create(&alpha, "alpha-2").await.unwrap();
        let error = create(&alpha, "alpha-3").await.unwrap_err();
        assert!(error.to_string().contains("limit of 2 topics"), "{error}");
        create(&omega, "omega-2").await.unwrap();
        create(&omega, "omega-3").await.unwrap();
        wait_for_topic(&alpha, "alpha-2").await;
        alpha.admin().delete_topic("alpha-2").await.unwrap();
        create(&alpha, "alpha-3").await.unwrap();

        cluster.cli("user alter alpha --max-topics=3").succeeds();
        alpha.admin().create_topic(TopicSpec::new("alpha-b").on_broker("b")).await.unwrap();
        // Broker b may have synced the topic from broker a before the request reaches it.
        if let Err(error) = create(&alpha, "alpha-4").await {
            assert!(error.to_string().contains("the topic is created on a"), "{error}");
        }

        alpha.admin().create_group(GroupSpec::new("alpha-1")).await.unwrap();
        let pull = async |group: &str| {
            let consumer = alpha.pull_consumer(group).subscribe("alpha-orders", Filter::all());
            consumer.build().await?.poll(Duration::from_millis(100)).await
        };
        pull("alpha-1").await.unwrap();
        let simple = alpha.simple_consumer("alpha-4").subscribe("alpha-orders", Filter::all());
        for error in [
            alpha.admin().create_group(GroupSpec::new("alpha-2")).await.map(drop).unwrap_err(),
            until_ok("the consumer fails", async || pull("alpha-3").await.err().ok_or("it runs"))
                .await,
            async { simple.build().await?.receive(1, WAIT_TIMEOUT).await }
                .await
                .map(drop)
                .unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
            assert!(error.to_string().contains("--max-groups"), "{error}");
        }
        assert_eq!(alpha.admin().groups("").await.unwrap().len(), 1);
    });
}

/// promise: bounded
#[test]
fn stored_bytes_are_limited_across_shards_and_restarts() {
    let cluster = start_team_cluster(&["a"]);
    cluster.cli("user alter alpha --max-stored-bytes=100KiB").succeeds();
    let is_stored = |team: &str, body: Vec<u8>, queue| {
        let message = Message::new(format!("{team}-orders"), body);
        let client = cluster.block_on(log_in(&cluster, team));
        cluster.block_on(is_send_within_limit(&client, message, queue, "--max-stored-bytes"))
    };
    let sends = |team: &str, queue| {
        // A random body cannot be compressed.
        let mut body = vec![0; 60_000];
        ringmq_tests::random::SeededRng::new(1).fill(&mut body);
        is_stored(team, body, queue)
    };
    assert_eq!([0, 0, 0].map(|queue| sends("alpha", queue)), [true, true, false]);
    eventually("the other shard refuses too", || !is_stored("alpha", b"x".to_vec(), 1));
    assert_eq!([0, 0, 0].map(|queue| sends("omega", queue)), [true; 3]);
    cluster.broker("a").kill_and_restart();
    assert!(!sends("alpha", 0));
    cluster.cli("topic purge alpha-orders --yes").succeeds();
    eventually("purged messages do not count", || sends("alpha", 0));
}

/// The quota is reached long before any shard has filled a segment.
#[test]
fn a_size_limit_below_the_quota_lets_a_user_continue_with_many_shards() {
    const SHARDS: u16 = 16;
    const LIMIT_BYTES: u64 = 2 << 20;
    let shards = format!("--shards={SHARDS}");
    let cluster = Cluster::builder().broker("a").broker_flags(&[&shards]).administrator().start();
    cluster.block_on(async {
        let root = log_in(&cluster, "root").await;
        root.admin().create_user(team_user("alpha")).await.unwrap();
        let spec =
            TopicSpec::new("alpha-orders").queues(SHARDS.into()).retention_bytes(LIMIT_BYTES);
        root.admin().create_topic(spec).await.unwrap();
    });
    cluster.cli("user alter alpha --max-stored-bytes=2560KiB").succeeds();
    cluster.block_on(async {
        let root = log_in(&cluster, "root").await;
        let alpha = log_in(&cluster, "alpha").await;
        wait_for_topic(&alpha, "alpha-orders").await;
        let producer = alpha.producer("p").timeout(WAIT_TIMEOUT).compression(Compression::None);
        let producer = producer.build().await.unwrap();
        for _ in 0..3 {
            let message = |n: u32| {
                let queue = Queue::new("alpha-orders", "a", n % u32::from(SHARDS));
                Message::new("alpha-orders", vec![7; 4000]).queue(queue)
            };
            send_all(&producer, (0..640).map(message)).await;
            until_ok("the user is below its quota", async || {
                let queues = root.admin().topic_stats("alpha-orders").await.unwrap();
                let bytes: u64 = queues.iter().map(|it| it.bytes).sum();
                assert!(bytes >= LIMIT_BYTES, "only {bytes} bytes are kept");
                if bytes < LIMIT_BYTES / 5 * 6 { Ok(()) } else { Err(format!("{bytes} bytes")) }
            })
            .await;
        }
    });
}

/// promise: bounded
#[test]
fn pending_delayed_messages_are_limited_and_others_are_not() {
    let cluster = start_team_cluster(&["a"]);
    cluster.cli("user alter alpha --max-delayed=2").succeeds();
    cluster.block_on(async {
        let alpha = log_in(&cluster, "alpha").await;
        let plain = Message::new("alpha-orders", "x");
        let delayed = plain.clone().deliver_after(Duration::from_secs(3600));
        let accepts = async |message: &Message| {
            is_send_within_limit(&alpha, message.clone(), 0, "--max-delayed").await
        };
        let accepted = [
            accepts(&delayed).await,
            accepts(&delayed).await,
            accepts(&delayed).await,
            accepts(&plain).await,
        ];
        assert_eq!(accepted, [true, true, false, true]);
        let pending = alpha.admin().pending_messages(None, 1).await.unwrap();
        alpha.admin().recall(&pending.messages[0].handle).await.unwrap();
        until("a recalled one does not count", async || accepts(&delayed).await).await;
    });
}

#[test]
fn a_move_that_would_take_a_user_to_its_limit_is_rejected() {
    let cluster = start_team_cluster(&["a", "b"]);
    cluster.cli("user alter alpha --max-stored-bytes=30KiB").succeeds();
    cluster.block_on(async {
        let root = log_in(&cluster, "root").await;
        let producer = root.producer("p").build().await.unwrap();
        for broker in ["a", "b"] {
            let queue = Queue::new("alpha-orders", broker, 0);
            let message = Message::new("alpha-orders", vec![7; 1000]).queue(queue);
            send_all(&producer, vec![message; 20]).await;
        }
        let obstacles = root.admin().plan_retirement("a", &[]).await.unwrap().obstacles;
        let reason = "user alpha: raise its --max-stored-bytes";
        assert!(matches!(&obstacles[..], [one] if one.reason.contains(reason)), "{obstacles:?}");
    });
    cluster.cli("user alter alpha --max-stored-bytes=60KiB").succeeds();
    cluster.cli("cluster retire a --yes").succeeds();
}

#[test]
fn only_an_administrator_grows_a_topic() {
    let cluster = start_team_cluster(&["a"]);
    cluster.cli("topic alter alpha-orders --fixed").succeeds();
    cluster.cli("topic alter alpha-orders --permission read").succeeds();
    let denied = cluster.cli_as("alpha", "topic grow alpha-orders --yes").output();
    assert!(denied.code != Some(0) && denied.stderr.contains("administrator"), "{denied:?}");
    cluster.cli("topic grow alpha-orders --yes").succeeds();
}

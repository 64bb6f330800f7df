//! Defaults, limits and contradictions of the settings.

use super::*;

#[test]
fn a_shard_has_the_brokers_settings_and_the_same_defaults() {
    let defaults = BrokerConfig::default();
    let ours = defaults.to_shard_config(1, 3, 7);
    let cores = ShardConfig::new(1, 3, 7);
    assert_eq!(format!("{ours:?}"), format!("{cores:?}"));
    let mut config = defaults;
    for (name, value) in [
        ("idle_mark", "2s"),
        ("clock_hold", "3s"),
        ("hole_bytes_min", "3 MiB"),
        ("max_holes_per_segment", "9"),
        ("max_lookups", "4"),
        ("max_lookup_segments", "5"),
        ("max_waiting_produces", "6"),
        ("max_session_timeout", "7s"),
        ("reconnect_time", "8s"),
        ("max_queue_fetches", "8"),
        ("max_connection_reads", "17"),
        ("max_fetch_filters", "9"),
        ("max_filter_tags", "10"),
        ("max_filter_bytes", "11 KiB"),
        ("max_inboxes", "12"),
        ("inbox_expiry", "13s"),
        ("max_waiting_replies", "14"),
        ("max_reply_bytes", "15 MiB"),
        ("max_connection_clients", "16"),
        ("max_clients", "17"),
        ("max_client_bytes", "18 KiB"),
        ("max_request_wait", "19ms"),
    ] {
        let key = KEYS.iter().find(|key| key.name == name).unwrap();
        (key.set)(&mut config, value).unwrap();
    }
    config.check().unwrap();
    let shard = config.to_shard_config(1, 3, 7);
    assert_eq!((shard.idle_mark_ms, shard.hole_bytes_min), (2000, 3 << 20));
    assert_eq!(shard.holes_per_segment, 9);
    assert_eq!(shard.clock_hold_ms, 3000);
    assert_eq!((shard.lookups, shard.lookup_segments), (4, 5));
    assert_eq!((shard.waiting_produces, shard.session_timeout_ms), (6, 7000));
    assert_eq!(shard.reconnect_ms, 8000);
    assert_eq!((shard.queue_fetches, shard.fetch_filters), (8, 9));
    assert_eq!(shard.connection_reads, 17);
    assert_eq!((shard.filter_tags, shard.filter_bytes), (10, 11 << 10));
    assert_eq!((shard.inboxes, shard.inbox_expiry_ms), (12, 13_000));
    assert_eq!((shard.waiting_replies, shard.reply_bytes), (14, 15 << 20));
    assert_eq!((shard.connection_clients, shard.clients), (16, 17));
    assert_eq!(shard.client_bytes, 18 << 10);
    assert_eq!(shard.request_wait_ms, 19);
}

#[test]
fn every_limit_is_explained_and_what_is_printed_can_be_read_as_a_file() {
    let config = BrokerConfig { max_lookups: 9, ..BrokerConfig::default() };
    let text = config.describe(&Layers::default());
    assert!(KEYS.iter().all(|key| text.contains(key.about.trim()) && key.about.len() > 10));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("printed.toml");
    std::fs::write(&file, &text).unwrap();
    let mut layers = Layers::default();
    layers.load_file(&file).unwrap();
    assert_eq!(layers.resolve().unwrap(), config);
    assert_eq!(layers.source("retention"), SettingSource::Default, "it stays unset");
    let none = BrokerConfig { max_lookups: 0, ..BrokerConfig::default() };
    let error = none.check().unwrap_err().to_string();
    assert!(error.contains("max_lookups") && error.contains("above 0"), "{error}");
    let short = BrokerConfig { idle_mark: Duration::ZERO, ..BrokerConfig::default() };
    assert!(short.check().unwrap_err().to_string().contains("10 ms"));
    let short = BrokerConfig { max_session_timeout: Duration::ZERO, ..BrokerConfig::default() };
    assert!(short.check().unwrap_err().to_string().contains("1 s"));
    let long = BrokerConfig { transfer_pause: Duration::from_secs(2), ..BrokerConfig::default() };
    assert!(long.check().unwrap_err().to_string().contains("at most 1 s"));
}

#[test]
fn every_default_can_be_written_and_read_back() {
    let defaults = BrokerConfig::default();
    defaults.check().unwrap();
    let mut read = BrokerConfig { port: 1, shards: Some(9), ..BrokerConfig::default() };
    for key in KEYS {
        (key.set)(&mut read, &(key.show)(&defaults)).unwrap();
    }
    assert_eq!(read, defaults);
}

#[test]
fn contradictory_settings_are_rejected_with_a_reason() {
    let open = BrokerConfig { listen: "0.0.0.0".parse().unwrap(), ..BrokerConfig::default() };
    let error = open.check().unwrap_err().to_string();
    assert!(error.contains("--insecure"), "{error}");
    BrokerConfig { insecure: true, ..open }.check().unwrap();
    let small = BrokerConfig { segment_bytes: ByteSize(4096), ..BrokerConfig::default() };
    assert!(small.check().unwrap_err().to_string().contains("1 MiB"));
    let narrow = BrokerConfig { segment_bytes: ByteSize::mib(1), ..BrokerConfig::default() };
    let error = narrow.check().unwrap_err().to_string();
    assert!(error.contains("unit_bytes") && error.contains("512 KiB"), "{error}");
}

//! Rejects settings that are out of bounds or contradict each other.

use super::{BrokerConfig, ByteSize, ConfigError, OnOff, SettingValue as _};
use ringmq_addresses::{is_address, is_url};
use ringmq_schema::{limits, names};
use ringmq_service::exposure::{self, PortProtection};
use std::time::Duration;

impl BrokerConfig {
    /// Rejects values that are out of bounds or contradict each other.
    pub fn check(&self) -> Result<(), ConfigError> {
        let reject = |key: &'static str, reason: String| Err(ConfigError::Rejected { key, reason });
        let name = |key: &'static str, text: &str| {
            names::check_server_label(text, limits::BROKER_NAME_BYTES_MAX)
                .or_else(|reason| reject(key, reason))
        };
        name("cluster", &self.cluster)?;
        name("broker", &self.broker)?;
        require(self.max_moves > 0, "max_moves", "at least 1 is required")?;
        let (ten_ms, second) = (Duration::from_millis(10), Duration::from_secs(1));
        require(self.move_freeze >= ten_ms, "move_freeze", "at least 10ms are required")?;
        self.namesrv_endpoint()?;
        if let Some(address) = self.name_servers().iter().find(|address| !is_address(address)) {
            let reason = match is_url(address) {
                true => format!("the URL {address:?} cannot be combined with other addresses"),
                false => format!(
                    "{address:?} is not a valid host:port address, such as 127.0.0.1:9876 or \
                     [::1]:9876"
                ),
            };
            return reject("namesrv", reason);
        }
        let guards = PortProtection {
            tls: self.tls_cert.is_some(),
            access_control: self.is_access_control_on(),
        };
        if let Err(reason) = exposure::check_listen_address(self.listen, self.insecure, guards) {
            return reject("listen", reason);
        }
        if self.certificate_mapping().is_enabled() && self.tls_client_ca.is_none() {
            let reason = "required to request client certificates when certificate_users or \
                          certificate_servers is set";
            return reject("tls_client_ca", reason.to_owned());
        }
        let has_server_auth =
            self.cluster_key_file.is_some() || !self.certificate_servers.is_empty();
        if self.access == OnOff::On && !has_server_auth {
            let reason = "the servers of a cluster with access control need a shared secret: \
                          create it once for all of them with `ringmq generate cluster-key FILE`. \
                          With TLS, certificate_servers can be used instead";
            return reject("cluster_key_file", reason.to_owned());
        }
        let unit = self.unit_bytes.0;
        let segment = self.segment_bytes.0;
        let first = self.first_segment_bytes.0;
        for (key, bytes, range, reason) in [
            ("unit_bytes", unit, 64 << 10..=16 << 20, "64 KiB to 16 MiB, in steps of 4 KiB"),
            ("segment_bytes", segment, 1 << 20..=16 << 30, "1 MiB to 16 GiB, in steps of 4 KiB"),
            (
                "first_segment_bytes",
                first,
                64 << 10..=u64::MAX,
                "at least 64 KiB, in steps of 4 KiB",
            ),
        ] {
            require(range.contains(&bytes) && bytes.is_multiple_of(4096), key, reason)?;
        }
        if segment < 2 * unit {
            let max = ByteSize(segment / 2).show();
            return reject("unit_bytes", format!("at most half of segment_bytes, {max}: set both"));
        }
        let frame = self.max_frame_bytes.0;
        if !(64 << 10..=limits::FRAME_BYTES_MAX as u64).contains(&frame) {
            let max = ByteSize(limits::FRAME_BYTES_MAX as u64).show();
            return reject("max_frame_bytes", format!("64 KiB to {max}, the protocol's bound"));
        }
        require(self.transfer_threads <= 64, "transfer_threads", "at most 64")?;
        require(self.transfer_bytes.0 >= 1 << 20, "transfer_bytes", "at least 1 MiB")?;
        let reason = "at most 1 s, because consumers wait meanwhile";
        require(self.transfer_pause <= second, "transfer_pause", reason)?;
        let reason = "at least 1 s, because disks may pause";
        require(self.disk_timeout >= second, "disk_timeout", reason)?;
        let reason = "10 ms to 1 min, because each record is a write";
        require((ten_ms..=60 * second).contains(&self.idle_mark), "idle_mark", reason)?;
        let lookup = ten_ms..=3600 * second;
        require(lookup.contains(&self.namesrv_lookup), "namesrv_lookup", "10 ms to 1 h")?;
        require(lookup.contains(&self.namesrv_poll), "namesrv_poll", "10 ms to 1 h")?;
        require(!self.namesrv_url_timeout.is_zero(), "namesrv_url_timeout", "must be above 0")?;
        let interval = self.transaction_check_interval;
        require(interval >= ten_ms, "transaction_check_interval", "at least 10 ms")?;
        let reason = "at least 1 s, the shortest session";
        require(self.max_session_timeout >= second, "max_session_timeout", reason)?;
        require(self.max_reply_bytes.0 >= 5 << 20, "max_reply_bytes", "at least 5 MiB")?;
        if let Some(master) = self.master.as_ref().filter(|master| !is_address(master)) {
            return reject(
                "master",
                format!("{master:?} has no port; expected host:port, such as 127.0.0.1:10911"),
            );
        }
        require((1..=9).contains(&self.min_in_sync), "min_in_sync", "1 to 9")?;
        let beat = self.replica_beat;
        require((ten_ms..=10 * second).contains(&beat), "replica_beat", "10 ms to 10 s")?;
        let reason = "at least twice replica_beat";
        require(self.replica_silence >= 2 * beat, "replica_silence", reason)?;
        require(self.disk_free_percent <= 100, "disk_free_percent", "at most 100")?;
        let is_known = matches!(self.pin.as_deref(), None | Some("true" | "false"));
        require(is_known, "pin", "auto, true or false")?;
        self.check_functions()?;
        let positive = [
            ("units_in_flight", self.units_in_flight),
            ("small_units_in_flight", self.small_units_in_flight),
            ("reads_in_flight", self.reads_in_flight),
            ("max_connections", self.max_connections),
            ("max_in_flight", self.max_in_flight),
            ("max_topics", self.max_topics),
            ("max_queues", self.max_queues),
            ("max_groups", self.max_groups),
            ("max_members", self.max_members),
            ("max_waiting_fetches", self.max_waiting_fetches),
            ("max_queue_fetches", self.max_queue_fetches),
            ("max_connection_reads", self.max_connection_reads),
            ("max_fetch_filters", self.max_fetch_filters),
            ("max_filter_tags", self.max_filter_tags),
            ("max_filter_bytes", self.max_filter_bytes.as_usize()),
            ("max_waiting_produces", self.max_waiting_produces),
            ("max_unindexed_segments", self.max_unindexed_segments),
            ("max_lookups", self.max_lookups),
            ("max_lookup_segments", self.max_lookup_segments),
            ("max_idempotent_producers", self.max_idempotent_producers),
            ("max_open_transactions", self.max_open_transactions),
            ("max_latest_keys", self.max_latest_keys),
            ("max_inboxes", self.max_inboxes),
            ("max_waiting_replies", self.max_waiting_replies),
        ];
        positive.into_iter().try_for_each(|(key, value)| require(value > 0, key, "must be above 0"))
    }
}

/// Rejects the setting `key` unless the condition holds.
pub(super) fn require(holds: bool, key: &'static str, reason: &str) -> Result<(), ConfigError> {
    if holds { Ok(()) } else { Err(ConfigError::Rejected { key, reason: reason.to_owned() }) }
}

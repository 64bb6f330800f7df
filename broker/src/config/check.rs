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
        if self.max_moves == 0 {
            return reject("max_moves", "at least 1 is required".to_owned());
        }
        if self.move_freeze < Duration::from_millis(10) {
            return reject("move_freeze", "at least 10ms are required".to_owned());
        }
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
        if !(64 << 10..=16 << 20).contains(&unit) || !unit.is_multiple_of(4096) {
            return reject("unit_bytes", "64 KiB to 16 MiB, in steps of 4 KiB".to_owned());
        }
        let segment = self.segment_bytes.0;
        if segment < 1 << 20 || !segment.is_multiple_of(4096) || segment > 16 << 30 {
            return reject("segment_bytes", "1 MiB to 16 GiB, in steps of 4 KiB".to_owned());
        }
        let first = self.first_segment_bytes.0;
        if first < 64 << 10 || !first.is_multiple_of(4096) {
            return reject("first_segment_bytes", "at least 64 KiB, in steps of 4 KiB".to_owned());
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
        if self.transfer_threads > 64 {
            return reject("transfer_threads", "at most 64".to_owned());
        }
        if self.transfer_bytes.0 < 1 << 20 {
            return reject("transfer_bytes", "at least 1 MiB".to_owned());
        }
        if self.transfer_pause > Duration::from_secs(1) {
            return reject(
                "transfer_pause",
                "at most 1 s, because consumers wait meanwhile".to_owned(),
            );
        }
        if self.disk_timeout < Duration::from_secs(1) {
            return reject("disk_timeout", "at least 1 s, because disks may pause".to_owned());
        }
        let idle = Duration::from_millis(10)..=Duration::from_secs(60);
        if !idle.contains(&self.idle_mark) {
            return reject(
                "idle_mark",
                "10 ms to 1 min, because each record is a write".to_owned(),
            );
        }
        let lookup = Duration::from_millis(10)..=Duration::from_secs(3600);
        if !lookup.contains(&self.namesrv_lookup) {
            return reject("namesrv_lookup", "10 ms to 1 h".to_owned());
        }
        if !lookup.contains(&self.namesrv_poll) {
            return reject("namesrv_poll", "10 ms to 1 h".to_owned());
        }
        if self.namesrv_url_timeout.is_zero() {
            return reject("namesrv_url_timeout", "must be above 0".to_owned());
        }
        let min = Duration::from_millis(10);
        if self.transaction_check_interval < min {
            return reject("transaction_check_interval", "at least 10 ms".to_owned());
        }
        if self.max_session_timeout < Duration::from_secs(1) {
            return reject("max_session_timeout", "at least 1 s, the shortest session".to_owned());
        }
        if self.max_reply_bytes.0 < 5 << 20 {
            return reject("max_reply_bytes", "at least 5 MiB".to_owned());
        }
        if let Some(master) = self.master.as_ref().filter(|master| !is_address(master)) {
            return reject(
                "master",
                format!("{master:?} has no port; expected host:port, such as 127.0.0.1:10911"),
            );
        }
        if self.min_in_sync == 0 || self.min_in_sync > 9 {
            return reject("min_in_sync", "1 to 9".to_owned());
        }
        let heartbeat_range = Duration::from_millis(10)..=Duration::from_secs(10);
        if !heartbeat_range.contains(&self.replica_beat) {
            return reject("replica_beat", "10 ms to 10 s".to_owned());
        }
        if self.replica_silence < 2 * self.replica_beat {
            return reject("replica_silence", "at least twice replica_beat".to_owned());
        }
        if self.disk_free_percent > 100 {
            return reject("disk_free_percent", "at most 100".to_owned());
        }
        if !matches!(self.pin.as_deref(), None | Some("true" | "false")) {
            return reject("pin", "auto, true or false".to_owned());
        }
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
        match positive.into_iter().find(|(_, value)| *value == 0) {
            Some((key, _)) => reject(key, "must be above 0".to_owned()),
            None => Ok(()),
        }
    }
}

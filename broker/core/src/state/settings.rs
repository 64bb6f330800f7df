//! Encoding of a replica set's settings, for their log record and for sending to slaves.
//!
//! ```text
//! u64 number, u32 masters, (u32 replica, u64 time, u64 bytes, u64 tombstones)*,
//! (u32 length, name, u32 length, value)*
//! ```
//!
//! A setting of the cluster has [`CLUSTER_PREFIX`] before its name, and its stamp before its value, with a
//! space. One that was removed has only the stamp.

use crate::reader::ByteReader;
use crate::settings::{CLUSTER_PREFIX, ClusterSetting, ReplicaSetSettings, RetentionLimits};

impl ReplicaSetSettings {
    /// Encodes the settings in the format that the module describes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = self.version.to_le_bytes().to_vec();
        out.extend_from_slice(&(self.retention_by_master.len() as u32).to_le_bytes());
        for (replica, retention) in &self.retention_by_master {
            out.extend_from_slice(&replica.to_le_bytes());
            out.extend(retention.0.iter().flat_map(|limit| limit.to_le_bytes()));
        }
        let cluster = self.cluster.iter().map(|(name, ClusterSetting { stamp, value })| {
            let text = value.as_ref().map_or(stamp.to_string(), |value| format!("{stamp} {value}"));
            (format!("{CLUSTER_PREFIX}{name}"), text)
        });
        for text in self.overrides.clone().into_iter().chain(cluster).flat_map(<[String; 2]>::from)
        {
            out.extend_from_slice(&(text.len() as u32).to_le_bytes());
            out.extend_from_slice(text.as_bytes());
        }
        out
    }

    /// Reads what [`ReplicaSetSettings::to_bytes`] wrote.
    pub fn from_bytes(bytes: &[u8]) -> Option<ReplicaSetSettings> {
        let mut reader = ByteReader(bytes);
        let mut settings =
            ReplicaSetSettings { version: reader.u64()?, ..ReplicaSetSettings::default() };
        for _ in 0..reader.u32()? {
            let replica = reader.u32()?;
            let retention = RetentionLimits([reader.u64()?, reader.u64()?, reader.u64()?]);
            settings.retention_by_master.insert(replica, retention);
        }
        while !reader.0.is_empty() {
            let (name, text) = (read_text(&mut reader)?, read_text(&mut reader)?);
            let Some(name) = name.strip_prefix(CLUSTER_PREFIX) else {
                settings.overrides.insert(name, text);
                continue;
            };
            let mut words = text.splitn(2, ' ');
            let stamp = words.next()?.parse().ok()?;
            settings.cluster.insert(
                name.to_owned(),
                ClusterSetting { stamp, value: words.next().map(str::to_owned) },
            );
        }
        Some(settings)
    }
}

fn read_text(reader: &mut ByteReader<'_>) -> Option<String> {
    let bytes = reader.u32()?;
    String::from_utf8(reader.take(bytes as usize)?.to_vec()).ok()
}

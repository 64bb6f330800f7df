//! What a shard learns of its host, which it cannot measure itself.

/// Statistics that the runtime measures, and the shard reports on request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostStats {
    /// Connections to the shard.
    pub connections: u32,
    /// Size of the disk with the data directory.
    pub disk_bytes: u64,
    /// Free space on that disk.
    pub disk_free: u64,
    /// The broker rejects messages while less than this is free.
    pub disk_reserve: u64,
    /// p99 of the time to store and acknowledge a message, µs.
    pub append_p99_us: u64,
    /// p99 latency of durable writes, µs.
    pub flush_p99_us: u64,
    /// CPU time of the thread that runs the shard, µs.
    pub busy_us: u64,
}

impl HostStats {
    /// A disk is under pressure below this multiple of its minimum free space.
    const PRESSURE_FACTOR: u64 = 2;
    /// Below this multiple, the losses that the pressure would cause are announced.
    const WARNING_FACTOR: u64 = 3;

    pub(crate) fn is_low_on_disk(&self) -> bool {
        self.disk_free < self.disk_reserve.saturating_mul(HostStats::PRESSURE_FACTOR)
    }

    pub(crate) fn may_soon_be_low_on_disk(&self) -> bool {
        self.disk_free < self.disk_reserve.saturating_mul(HostStats::WARNING_FACTOR)
    }
}

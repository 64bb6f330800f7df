//! The codes of RocketMQ's protocols that several files of tests use.

// Requests of the remoting protocol.
pub(super) const SEND_V1: i64 = 10;
pub(super) const PULL: i64 = 11;
pub(super) const QUERY: i64 = 12;
pub(super) const QUERY_OFFSET: i64 = 14;
pub(super) const COMMIT: i64 = 15;
pub(super) const HEART_BEAT: i64 = 34;
pub(super) const SEND_BACK: i64 = 36;
pub(super) const CONSUMER_LIST: i64 = 38;
pub(super) const LOCK: i64 = 41;
pub(super) const PUT_KV_CONFIG: i64 = 100;
pub(super) const ROUTE: i64 = 105;
pub(super) const SEND: i64 = 310;
pub(super) const POP: i64 = 200_050;

// Its responses.
pub(super) const SYSTEM_ERROR: i64 = 1;
pub(super) const SYSTEM_BUSY: i64 = 2;
pub(super) const MESSAGE_ILLEGAL: i64 = 13;
pub(super) const SERVICE_NOT_AVAILABLE: i64 = 14;
pub(super) const NO_PERMISSION: i64 = 16;

/// The status of a gRPC request that has succeeded.
pub(super) const GRPC_OK: u64 = 20_000;

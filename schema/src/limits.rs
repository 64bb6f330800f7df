//! All limits of the protocol, with their source.
//!
//! Some are fixed, others are defaults of settings. A server may have lower limits, which it names
//! in `HelloAnswer`, but no higher ones.

/// Longest topic name, in bytes (RocketMQ `TopicValidator.TOPIC_MAX_LENGTH`).
pub const TOPIC_NAME_BYTES_MAX: usize = 127;
/// Longest group name, in bytes (RocketMQ `Validators.CHARACTER_MAX_LENGTH` less the retry prefix).
pub const GROUP_NAME_BYTES_MAX: usize = 120;
/// Largest message body, in bytes (RocketMQ `maxMessageSize`, 4 MiB).
pub const BODY_BYTES_MAX: usize = 4 << 20;
/// Largest sum of user property keys and values of a message, in bytes (RocketMQ: 32767).
pub const PROPERTIES_BYTES_MAX: usize = 32_767;
/// Highest number of user properties of a message.
pub const PROPERTIES_MAX: usize = 128;
/// Highest number of keys of a message.
pub const KEYS_MAX: usize = 32;
/// Highest number of keys, and of properties, of a message from a RocketMQ client. RocketMQ limits only
/// their bytes.
pub const LENIENT_COUNT_MAX: usize = 1_024;
/// Bytes of a record beside body and properties: header, tag, keys, group, and the overhead of
/// flatbuffers.
pub const RECORD_OVERHEAD_BYTES_MAX: usize = 32 << 10;
/// Largest record: a message with the largest body and properties.
pub const RECORD_BYTES_MAX: usize =
    BODY_BYTES_MAX + PROPERTIES_BYTES_MAX + 1 + RECORD_OVERHEAD_BYTES_MAX;
/// Largest run of records in one produce request, in bytes. A record of the largest size fits.
pub const BATCH_BYTES_MAX: usize = RECORD_BYTES_MAX;
/// Highest number of records in one produce request.
pub const BATCH_RECORDS_MAX: usize = 65_536;
/// Highest number of fences in one `Produce`.
pub const FENCES_MAX: usize = 1_024;
/// Largest FlatBuffers table of a frame, in bytes.
pub const TABLE_BYTES_MAX: usize = 1 << 20;
/// Largest frame with its header, in bytes. This is the default of the server's setting.
pub const FRAME_BYTES_MAX: usize = BATCH_BYTES_MAX + TABLE_BYTES_MAX;
/// Largest fetch response, in bytes, even if the client asks for more. A record of the largest size
/// fits.
pub const FETCH_BYTES_MAX: usize = 8 << 20;
/// Highest number of queues in one fetch, commit, query or search.
pub const QUEUES_PER_REQUEST_MAX: usize = 16_384;
/// Highest number of messages in one response to a look-up by key (RocketMQ `maxMsgsNumBatch`).
pub const FIND_RECORDS_MAX: usize = 64;
/// Highest number of pending messages in one response to `ListTimers`.
pub const LIST_TIMERS_MAX: usize = 1_000;
/// Highest number of open transactions in one response to `ListTransactions`.
pub const LIST_TRANSACTIONS_MAX: usize = 1_000;
/// Highest number of messages in one response to a `Pop` (RocketMQ: 32).
pub const POP_RECORDS_MAX: usize = 32;
/// Highest number of receipts in one `Ack` or `ChangeInvisible`.
pub const RECEIPTS_MAX: usize = 4_096;
/// Highest number of unfinished messages that one commit names.
pub const UNFINISHED_MAX: usize = 8_192;
/// Highest number of further transactions that one `EndTransaction` commits.
pub const FOLLOWING_COMMITS_MAX: usize = 255;
/// How long a queue lock from before a broker's restart stays valid without a renewal, ms.
/// RocketMQ's clients trust a lock for 30 s.
pub const LOCK_AFTER_START_MS: u64 = 60_000;
/// Highest number of inboxes in one `AwaitReplies`.
pub const INBOXES_MAX: usize = 1_024;
/// Longest name of an inbox, in bytes.
pub const INBOX_NAME_BYTES_MAX: usize = 64;
/// Highest number of users for whom a server acts on one connection.
pub const ACTING_USERS_MAX: usize = 1_024;
/// Longest id of a client, and longest name in its `Hello`, in bytes.
pub const CLIENT_ID_BYTES_MAX: usize = 255;
/// Highest number of entries in one response to `ListClients`.
pub const LIST_CLIENTS_MAX: usize = 1_000;
/// Shortest invisible time of a `Pop`, ms (RocketMQ `minInvisibleTime`), unless the group has its own.
/// `ChangeInvisible` may set a shorter one, to have the message redelivered soon.
pub const INVISIBLE_MS_MIN: u32 = 10_000;
/// The minimum that a group can set instead of [`INVISIBLE_MS_MIN`], ms. Below that, a short pause
/// of a consumer would redeliver its messages to others.
pub const GROUP_INVISIBLE_MS_MIN: u32 = 1_000;
/// Longest invisible time, ms (RocketMQ `maxInvisibleTime`, 12 h).
pub const INVISIBLE_MS_MAX: u32 = 12 * 3_600_000;
/// Longest delay of a message, ms (RocketMQ `timerMaxDelaySec`: 3 days). This is the default of the
/// server's setting.
pub const DELAY_MS_MAX: u64 = 40 * 86_400_000;
/// Delays of RocketMQ's 18 levels, ms (`messageDelayLevel`).
pub const DELAY_LEVELS_MS: [u64; 18] = [
    1_000, 5_000, 10_000, 30_000, 60_000, 120_000, 180_000, 240_000, 300_000, 360_000, 420_000,
    480_000, 540_000, 600_000, 1_200_000, 1_800_000, 3_600_000, 7_200_000,
];
/// Backoff delays before a failed message is redelivered, ms. The last one repeats. These are
/// RocketMQ's levels from the third on (`delayLevelWhenNextConsume`).
pub const RETRY_DELAYS_MS: [u64; 16] = [
    10_000, 30_000, 60_000, 120_000, 180_000, 240_000, 300_000, 360_000, 420_000, 480_000, 540_000,
    600_000, 1_200_000, 1_800_000, 3_600_000, 7_200_000,
];
/// Longest note of a group, in bytes.
pub const GROUP_NOTE_BYTES_MAX: usize = 16 << 10;
/// Highest number of retry delays in a group's backoff list.
pub const RETRY_DELAYS_MAX: usize = 64;
/// After this many failed attempts a message becomes a dead letter (RocketMQ `maxReconsumeTimes`).
pub const ATTEMPTS_MAX_DEFAULT: u16 = 16;

/// A group's setting for the attempts of a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AttemptLimit {
    /// `max_attempts`.
    pub max_attempts: u16,
    /// Somebody has set `max_attempts` to the value of its default.
    pub limits_ordered: bool,
}

impl AttemptLimit {
    /// The limit for one kind of delivery. Unless it was set, ordered delivery has none, because a
    /// message group would continue without its dead letter.
    pub fn for_delivery(self, is_ordered: bool) -> Option<u16> {
        let is_set = self.limits_ordered || self.max_attempts != ATTEMPTS_MAX_DEFAULT;
        (is_set || !is_ordered).then_some(self.max_attempts)
    }
}

/// Longest text of a message's last error, in bytes. A longer one is truncated.
pub const LAST_ERROR_BYTES_MAX: usize = 1024;
/// Longest time that a server holds a long poll, ms.
pub const LONG_POLL_MS_MAX: u32 = 60_000;
/// Highest number of queues of one topic on one broker.
pub const QUEUES_PER_TOPIC_MAX: u32 = 65_536;
/// Longest layout of a fixed topic. Each broker takes 6 bytes and its name.
pub const LAYOUT_BYTES_MAX: usize = 16 << 10;
/// End offsets that all growths of a topic record together. Each takes 8 bytes of its route.
pub const GROWTH_ENDS_MAX: usize = 4_096;
/// Highest number of moved queues of one topic. Each route of the topic lists them.
pub const MOVED_QUEUES_MAX: usize = 1_024;
/// Longest name of a broker.
pub const BROKER_NAME_BYTES_MAX: usize = 127;
/// The `since_ms` of a group that begins at the first message, unless it is known to have begun later.
pub const SINCE_FIRST_MESSAGE: u64 = u64::MAX;
/// Longest name of a rack.
pub const RACK_NAME_BYTES_MAX: usize = 64;
/// Largest module of a filter function that a broker can be set to accept. It must fit into a table.
pub const FUNCTION_BYTES_MAX: usize = 768 << 10;
/// Deepest nesting of tables in a flatbuffer. With the defaults of the flatbuffers crate, verifying
/// a frame of 404 bytes can take 54 ms of CPU (measured). With these limits, it takes at most 0.2
/// ms.
pub const VERIFIER_DEPTH_MAX: usize = 8;
/// Highest number of tables in a flatbuffer, which bounds the verifier's CPU time. Responses may
/// have [`VERIFIER_RESPONSE_TABLES_MAX`].
pub const VERIFIER_TABLES_MAX: usize = 4_096;
/// Highest number of tables in responses, such as routes and lists of topics, and in a broker's
/// full registration. 100 000 topics are normal.
pub const VERIFIER_RESPONSE_TABLES_MAX: usize = 1_000_000;
/// Default number of queues of a topic (RocketMQ `defaultTopicQueueNums`).
pub const QUEUES_DEFAULT: u32 = 8;

//! Settings of consumer groups.

use ringmq_schema::admin as wire;
use ringmq_schema::field_ids::{FieldSet, group as field};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::limits::{ATTEMPTS_MAX_DEFAULT, AttemptLimit, INVISIBLE_MS_MIN};
use std::time::Duration;

/// Settings of a consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupSettings {
    /// If off, the members receive no messages. They can still commit.
    pub consume_enabled: bool,
    /// After this many failed attempts, a message becomes a dead letter. Default: 16, and no limit for
    /// ordered delivery.
    pub max_attempts: u16,
    /// Whether `max_attempts` was set to 16, and so limits ordered delivery as any other value does.
    pub limits_ordered: bool,
    /// Backoff after failed attempts.
    pub retry: RetryPauses,
    /// Application data stored with the group, at most 16 KiB. Brokers do not read it.
    pub note: String,
    /// Minimum invisible time of simple consumers: 1 s at least. Default: 10 s. A shorter one
    /// redelivers the messages of a dead consumer sooner, and is for consumers that extend the time
    /// while they work.
    pub shortest_invisible: Duration,
    /// Maximum messages per second that each broker delivers to the group. `None`: it has no limit,
    /// and a change keeps the limit that the group has. `Some(0)` removes it.
    pub max_consume_rate: Option<u32>,
    /// Simple consumers get a message only when the one before it in its queue is acknowledged or a dead
    /// letter. It has no effect on FIFO topics, which every group gets in the order of each message group.
    pub orderly: bool,
}

impl Default for GroupSettings {
    fn default() -> GroupSettings {
        GroupSettings {
            consume_enabled: true,
            max_attempts: ATTEMPTS_MAX_DEFAULT,
            limits_ordered: false,
            retry: RetryPauses::Default,
            note: String::new(),
            shortest_invisible: Duration::from_millis(INVISIBLE_MS_MIN.into()),
            max_consume_rate: None,
            orderly: false,
        }
    }
}

/// Backoff after failed attempts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum RetryPauses {
    /// 10 s, 30 s, 1 m, 2 m, ... 10 m, 20 m, 30 m, 1 h, 2 h.
    #[default]
    Default,
    /// One delay for each attempt. The last one repeats.
    List(Vec<Duration>),
    /// Exponential backoff.
    Growing {
        /// Delay after the first failed attempt.
        first: Duration,
        /// Factor by which the delay grows, in percent: 200 doubles it.
        factor_percent: u32,
        /// Maximum delay.
        longest: Duration,
    },
}

/// A consumer group to create or change. Settings whose method you call are *named*: see
/// [`update_group`](super::Admin::update_group).
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct GroupSpec {
    pub(super) name: String,
    /// `None`: no setting is named.
    pub(super) settings: Option<GroupSettings>,
    pub(super) explicit_fields: FieldSet,
}

impl GroupSpec {
    /// A group with this name.
    pub fn new(name: impl Into<String>) -> GroupSpec {
        GroupSpec { name: name.into(), settings: None, explicit_fields: FieldSet::default() }
    }

    /// Sets all settings.
    pub fn settings(mut self, settings: GroupSettings) -> GroupSpec {
        self.settings = Some(settings);
        self.explicit_fields = field::ALL;
        self
    }

    /// Switches consumption on or off.
    pub fn consume_enabled(mut self, enabled: bool) -> GroupSpec {
        self.mark_explicit(field::CONSUME_ENABLED).consume_enabled = enabled;
        self
    }

    /// Sets after how many failed attempts a message becomes a dead letter.
    pub fn max_attempts(mut self, attempts: u16) -> GroupSpec {
        let settings = self.mark_explicit(field::MAX_ATTEMPTS);
        settings.max_attempts = attempts;
        settings.limits_ordered = attempts == ATTEMPTS_MAX_DEFAULT;
        self
    }

    /// Returns to the default: 16 attempts, and no limit for ordered delivery.
    pub fn default_max_attempts(mut self) -> GroupSpec {
        let settings = self.mark_explicit(field::MAX_ATTEMPTS);
        (settings.max_attempts, settings.limits_ordered) = (ATTEMPTS_MAX_DEFAULT, false);
        self
    }

    /// Sets the backoff after failed attempts.
    pub fn retry(mut self, backoff: RetryPauses) -> GroupSpec {
        self.mark_explicit(field::RETRY).retry = backoff;
        self
    }

    /// Sets the backoff delay after each failed attempt. The last one repeats.
    pub fn retry_pauses(mut self, delays: impl IntoIterator<Item = Duration>) -> GroupSpec {
        self.mark_explicit(field::RETRY).retry = RetryPauses::List(delays.into_iter().collect());
        self
    }

    /// Sets exponential backoff: the delay grows by a factor after each failed attempt, up to a
    /// maximum.
    pub fn retry_growing(
        mut self,
        first: Duration,
        factor_percent: u32,
        longest: Duration,
    ) -> GroupSpec {
        self.mark_explicit(field::RETRY).retry =
            RetryPauses::Growing { first, factor_percent, longest };
        self
    }

    /// Sets application data that is stored with the group.
    pub fn note(mut self, note: impl Into<String>) -> GroupSpec {
        self.mark_explicit(field::NOTE).note = note.into();
        self
    }

    /// Sets the shortest invisible time of simple consumers.
    pub fn shortest_invisible(mut self, time: Duration) -> GroupSpec {
        self.mark_explicit(field::SHORTEST_INVISIBLE).shortest_invisible = time;
        self
    }

    /// Sets how many messages a second each broker delivers to the group at most; 0 removes the limit.
    pub fn max_consume_rate(mut self, messages: u32) -> GroupSpec {
        self.mark_explicit(field::CONSUME_RATE).max_consume_rate = Some(messages);
        self
    }

    /// Sets whether simple consumers get each queue [in order](GroupSettings::orderly).
    pub fn orderly(mut self, orderly: bool) -> GroupSpec {
        self.mark_explicit(field::ORDERLY).orderly = orderly;
        self
    }

    fn mark_explicit(&mut self, field: u8) -> &mut GroupSettings {
        self.explicit_fields.add(field);
        self.settings.get_or_insert_default()
    }
}

impl<T: Into<String>> From<T> for GroupSpec {
    fn from(name: T) -> GroupSpec {
        GroupSpec::new(name)
    }
}

impl GroupSettings {
    /// After how many failed attempts a message becomes a dead letter. `None`: never.
    pub fn attempt_limit(&self, is_ordered: bool) -> Option<u16> {
        AttemptLimit { max_attempts: self.max_attempts, limits_ordered: self.limits_ordered }
            .for_delivery(is_ordered)
    }

    pub(super) fn read(table: Option<wire::GroupSettings<'_>>) -> GroupSettings {
        let Some(table) = table else { return GroupSettings::default() };
        let delays = table.retry_delays_ms().unwrap_or_default();
        let retry = match (table.retry_first_ms(), delays.is_empty()) {
            (0, true) => RetryPauses::Default,
            (0, false) => RetryPauses::List(delays.iter().map(Duration::from_millis).collect()),
            (first_ms, _) => RetryPauses::Growing {
                first: Duration::from_millis(first_ms),
                factor_percent: table.retry_factor_percent(),
                longest: Duration::from_millis(table.retry_longest_ms()),
            },
        };
        GroupSettings {
            consume_enabled: table.consume_enabled(),
            max_attempts: table.max_attempts(),
            limits_ordered: table.limits_ordered(),
            retry,
            note: table.note().unwrap_or_default().to_owned(),
            shortest_invisible: Duration::from_millis(table.shortest_invisible_ms().into()),
            max_consume_rate: table.max_consume_rate(),
            orderly: table.orderly().unwrap_or(false),
        }
    }

    pub(super) fn write(
        &self,
        fbb: &mut FlatBufferBuilder<'static>,
        explicit_fields: FieldSet,
        change_id: u64,
    ) -> WIPOffset<wire::GroupSettings<'static>> {
        let mut args = wire::GroupSettingsArgs {
            consume_enabled: self.consume_enabled,
            max_attempts: self.max_attempts,
            limits_ordered: self.limits_ordered,
            shortest_invisible_ms: u32::try_from(self.shortest_invisible.as_millis())
                .unwrap_or(u32::MAX),
            max_consume_rate: self.max_consume_rate,
            orderly: explicit_fields.has(field::ORDERLY).then_some(self.orderly),
            named: Some(explicit_fields.0),
            change: change_id,
            ..Default::default()
        };
        args.note = (!self.note.is_empty()).then(|| fbb.create_string(&self.note));
        // Brokers reject a delay of 0 ms.
        let ms = |delay: &Duration| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX).max(1);
        match &self.retry {
            RetryPauses::Default => {}
            RetryPauses::List(delays) => {
                let delays: Vec<u64> = delays.iter().map(ms).collect();
                args.retry_delays_ms = Some(fbb.create_vector(&delays));
            }
            RetryPauses::Growing { first, factor_percent, longest } => {
                args.retry_first_ms = ms(first);
                args.retry_factor_percent = *factor_percent;
                args.retry_longest_ms = ms(longest);
            }
        }
        wire::GroupSettings::create(fbb, &args)
    }
}

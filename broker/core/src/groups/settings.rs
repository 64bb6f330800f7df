//! A consumer group's settings, including the backoff between delivery attempts.
//!
//! Invariant: stored settings are valid. Every retry delay is at least 1 ms and at most the longest
//! delay, there is at least one attempt, and the note has a limit.

use crate::definition::MergeableSettings;
use crate::peer::{GroupSettings, RetryBackoff};
use crate::reader::ByteReader;
use crate::state::records::{read_backoff, write_backoff};
use ringmq_schema::admin;
use ringmq_schema::field_ids::{FieldSet, group as field};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::limits::{
    ATTEMPTS_MAX_DEFAULT, AttemptLimit, GROUP_INVISIBLE_MS_MIN, GROUP_NOTE_BYTES_MAX,
    INVISIBLE_MS_MAX, INVISIBLE_MS_MIN, RETRY_DELAYS_MAX, RETRY_DELAYS_MS,
};

/// With this factor the backoff does not grow.
const FACTOR_PERCENT_MIN: u32 = 100;

impl Default for GroupSettings {
    fn default() -> GroupSettings {
        GroupSettings {
            consume_enabled: true,
            max_attempts: ATTEMPTS_MAX_DEFAULT,
            limits_ordered: false,
            retry: RetryBackoff::Default,
            note: String::new(),
            shortest_invisible_ms: INVISIBLE_MS_MIN,
            consume_rate: 0,
            orderly: false,
            split: None,
        }
    }
}

impl GroupSettings {
    /// Reads the settings in a request; `Err` says what is wrong with them.
    pub(crate) fn decode(
        table: Option<admin::GroupSettings<'_>>,
        delay_ms_max: u64,
    ) -> Result<GroupSettings, String> {
        let Some(table) = table else { return Ok(GroupSettings::default()) };
        let max_attempts = table.max_attempts();
        if max_attempts == 0 {
            return Err("max_attempts is 0; at least 1 is needed".to_owned());
        }
        let delays: Vec<u64> = table.retry_delays_ms().into_iter().flatten().collect();
        let retry = match (table.retry_first_ms(), delays.is_empty()) {
            (0, true) => RetryBackoff::Default,
            (0, false) => RetryBackoff::List(delays),
            (first_ms, true) => RetryBackoff::Exponential {
                first_ms,
                factor_percent: table.retry_factor_percent(),
                max_ms: table.retry_longest_ms().max(first_ms),
            },
            (_, false) => {
                return Err(
                    "specify either a list of retry delays or exponential backoff, not both"
                        .to_owned(),
                );
            }
        };
        check_backoff(&retry, delay_ms_max)?;
        let consume_enabled = table.consume_enabled();
        let note = table.note().unwrap_or_default();
        if note.len() > GROUP_NOTE_BYTES_MAX {
            let bytes = note.len();
            return Err(format!("a note of {bytes} bytes; {GROUP_NOTE_BYTES_MAX} are allowed"));
        }
        let shortest_invisible_ms = table.shortest_invisible_ms();
        if !(GROUP_INVISIBLE_MS_MIN..=INVISIBLE_MS_MAX).contains(&shortest_invisible_ms) {
            return Err(format!(
                "a shortest invisible time of {shortest_invisible_ms} ms; {GROUP_INVISIBLE_MS_MIN} to \
                 {INVISIBLE_MS_MAX} are allowed"
            ));
        }
        let note = note.to_owned();
        let consume_rate = table.max_consume_rate().unwrap_or(0);
        Ok(GroupSettings {
            consume_enabled,
            max_attempts,
            limits_ordered: table.limits_ordered() && max_attempts == ATTEMPTS_MAX_DEFAULT,
            retry,
            note,
            shortest_invisible_ms,
            consume_rate,
            orderly: table.orderly().unwrap_or(false),
            split: None,
        })
    }

    /// These settings with the fields that a request names; `Err` says what is wrong with it.
    pub(crate) fn with_request(
        &self,
        table: Option<admin::GroupSettings<'_>>,
        delay_ms_max: u64,
    ) -> Result<GroupSettings, String> {
        let given = GroupSettings::decode(table, delay_ms_max)?;
        let named = explicitly_set_fields(table);
        if !named.is_subset(field::ALL) {
            return Err("the request names an unknown setting".to_owned());
        }
        let mut updated = self.clone();
        for (field, value) in
            given.encoded_fields().into_iter().filter(|(field, _)| named.has(*field))
        {
            updated.set(field, &value);
        }
        Ok(updated)
    }

    pub(crate) fn attempt_limit(&self) -> AttemptLimit {
        AttemptLimit { max_attempts: self.max_attempts, limits_ordered: self.limits_ordered }
    }

    /// The attempts as records and entries have them. The default's value there means that nothing is
    /// set, so 0 stands for that value when it is.
    pub(crate) fn stored_attempts(&self) -> u16 {
        if self.limits_ordered { 0 } else { self.max_attempts }
    }

    pub(crate) fn set_stored_attempts(&mut self, stored: u16) {
        self.limits_ordered = stored == 0;
        self.max_attempts = if stored == 0 { ATTEMPTS_MAX_DEFAULT } else { stored };
    }

    /// Whether this broker can delay a message for as long as the backoff says.
    pub(crate) fn backoff_fits_max_delay(&self, delay_ms_max: u64) -> bool {
        check_backoff(&self.retry, delay_ms_max).is_ok()
    }

    /// Encodes the settings for a response.
    pub(crate) fn encode(
        &self,
        fbb: &mut FlatBufferBuilder<'static>,
    ) -> WIPOffset<admin::GroupSettings<'static>> {
        let mut args = admin::GroupSettingsArgs {
            consume_enabled: self.consume_enabled,
            max_attempts: self.max_attempts,
            limits_ordered: self.limits_ordered,
            shortest_invisible_ms: self.shortest_invisible_ms,
            max_consume_rate: Some(self.consume_rate).filter(|rate| *rate > 0),
            orderly: self.orderly.then_some(true),
            ..Default::default()
        };
        args.note = (!self.note.is_empty()).then(|| fbb.create_string(&self.note));
        match &self.retry {
            RetryBackoff::Default => {}
            RetryBackoff::List(delays) => args.retry_delays_ms = Some(fbb.create_vector(delays)),
            RetryBackoff::Exponential { first_ms, factor_percent, max_ms: longest_ms } => {
                args.retry_first_ms = *first_ms;
                args.retry_factor_percent = *factor_percent;
                args.retry_longest_ms = *longest_ms;
            }
        }
        admin::GroupSettings::create(fbb, &args)
    }

    /// The backoff after each failure but the last, ms, up to [`RETRY_DELAYS_MAX`] of them.
    pub(crate) fn backoff_schedule_ms(&self) -> Vec<u64> {
        (1..self.max_attempts).take(RETRY_DELAYS_MAX).map(|it| self.backoff_ms(it)).collect()
    }

    /// Backoff after the `attempts`-th failed attempt of a message, ms.
    pub(crate) fn backoff_ms(&self, attempts: u16) -> u64 {
        let failed_before = usize::from(attempts.max(1)) - 1;
        let pick = |delays: &[u64]| delays[failed_before.min(delays.len() - 1)];
        match &self.retry {
            RetryBackoff::Default => pick(&RETRY_DELAYS_MS),
            RetryBackoff::List(delays) => pick(delays),
            RetryBackoff::Exponential { first_ms, factor_percent, max_ms: longest_ms } => {
                let mut delay_ms = u128::from(*first_ms);
                for _ in 0..failed_before {
                    if delay_ms >= u128::from(*longest_ms) || *factor_percent <= 100 {
                        break;
                    }
                    // A short delay must grow by at least 1 ms.
                    let grown = delay_ms * u128::from(*factor_percent) / 100;
                    delay_ms = grown.max(delay_ms + 1);
                }
                delay_ms.min(u128::from(*longest_ms)) as u64
            }
        }
    }
}

impl MergeableSettings for GroupSettings {
    fn encoded_fields(&self) -> Vec<(u8, Vec<u8>)> {
        let mut backoff = Vec::new();
        write_backoff(&self.retry, &mut backoff);
        vec![
            (field::CONSUME_ENABLED, vec![self.consume_enabled.into()]),
            (field::MAX_ATTEMPTS, self.stored_attempts().to_le_bytes().to_vec()),
            (field::RETRY, backoff),
            (field::NOTE, self.note.clone().into_bytes()),
            (field::SHORTEST_INVISIBLE, self.shortest_invisible_ms.to_le_bytes().to_vec()),
            (field::CONSUME_RATE, self.consume_rate.to_le_bytes().to_vec()),
            (field::ORDERLY, vec![self.orderly.into()]),
        ]
    }

    fn set(&mut self, field: u8, value: &[u8]) -> Option<()> {
        let mut reader = ByteReader(value);
        match field {
            field::CONSUME_ENABLED => self.consume_enabled = reader.u8()? != 0,
            field::MAX_ATTEMPTS => self.set_stored_attempts(reader.u16()?),
            field::RETRY => {
                let retry = read_backoff(&mut reader);
                self.retry = retry.filter(|it| check_backoff(it, u64::MAX).is_ok())?;
            }
            field::NOTE if value.len() <= GROUP_NOTE_BYTES_MAX => {
                self.note = str::from_utf8(reader.take(value.len())?).ok()?.to_owned();
            }
            field::SHORTEST_INVISIBLE => {
                let allowed = GROUP_INVISIBLE_MS_MIN..=INVISIBLE_MS_MAX;
                self.shortest_invisible_ms = reader.u32().filter(|it| allowed.contains(it))?;
            }
            field::CONSUME_RATE => self.consume_rate = reader.u32()?,
            field::ORDERLY => self.orderly = reader.u8()? != 0,
            _ => return None,
        }
        reader.0.is_empty().then_some(())
    }

    fn is_default(field: u8, value: &[u8]) -> bool {
        GroupSettings::default().encoded_fields().iter().any(|it| it.0 == field && it.1 == value)
    }
}

/// The fields that a request names. A create without `named` names all that it sends.
pub(super) fn explicitly_set_fields(table: Option<admin::GroupSettings<'_>>) -> FieldSet {
    let named = table.and_then(|table| table.named()).map_or(field::ALL, FieldSet);
    named
        .with(field::CONSUME_RATE, table.is_some_and(|it| it.max_consume_rate().is_some()))
        .with(field::ORDERLY, table.is_some_and(|it| it.orderly().is_some()))
}

fn check_backoff(retry: &RetryBackoff, longest_ms_max: u64) -> Result<(), String> {
    let check = |ms: u64| {
        if ms == 0 || ms > longest_ms_max {
            return Err(format!(
                "the retry delay is {ms} ms; 1 to {longest_ms_max} ms are allowed"
            ));
        }
        Ok(())
    };
    match retry {
        RetryBackoff::Default => Ok(()),
        RetryBackoff::List(delays) if delays.len() > RETRY_DELAYS_MAX => Err(format!(
            "the backoff has {} retry delays; at most {RETRY_DELAYS_MAX} are allowed",
            delays.len()
        )),
        RetryBackoff::List(delays) => delays.iter().try_for_each(|ms| check(*ms)),
        RetryBackoff::Exponential { factor_percent, .. }
            if *factor_percent < FACTOR_PERCENT_MIN =>
        {
            Err(format!(
                "the backoff factor is {factor_percent} %; at least {FACTOR_PERCENT_MIN} % is \
                 required"
            ))
        }
        RetryBackoff::Exponential { first_ms, max_ms: longest_ms, .. } => {
            check(*first_ms)?;
            check(*longest_ms)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_delay_of_a_list_applies_to_all_further_attempts() {
        let settings = GroupSettings::default();
        let delays: Vec<u64> =
            [0, 1, 2, 3, 15, 16, 17, u16::MAX].map(|n| settings.backoff_ms(n)).into();
        let hours = 3_600_000;
        assert_eq!(
            delays,
            [10_000, 10_000, 30_000, 60_000, hours, 2 * hours, 2 * hours, 2 * hours]
        );
        let retry = RetryBackoff::List(vec![5, 7]);
        let settings = GroupSettings { retry, ..GroupSettings::default() };
        assert_eq!([1, 2, 3].map(|attempts| settings.backoff_ms(attempts)), [5, 7, 7]);
    }

    #[test]
    fn exponential_backoff_is_capped() {
        let growing = |factor_percent| GroupSettings {
            retry: RetryBackoff::Exponential { first_ms: 10, factor_percent, max_ms: 70 },
            ..GroupSettings::default()
        };
        let doubled = growing(200);
        assert_eq!([1, 2, 3, 4, 5].map(|n| doubled.backoff_ms(n)), [10, 20, 40, 70, 70]);
        assert_eq!(doubled.backoff_ms(u16::MAX), 70);
        assert_eq!(growing(100).backoff_ms(9), 10);
        assert_eq!(growing(101).backoff_ms(3), 12);
    }
}

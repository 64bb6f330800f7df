//! RocketMQ's delay levels, in the syntax of its setting `messageDelayLevel`.

use ringmq_schema::limits::DELAY_LEVELS_MS;
use ringmq_service::settings::SettingValue;
use std::fmt;
use std::time::Duration;

/// Units with their seconds, longest first.
const UNITS: [(char, u64); 4] = [('d', 86_400), ('h', 3_600), ('m', 60), ('s', 1)];

/// The delays of the levels from 1 on. There is at least one, and each is whole seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DelayLevels(Vec<Duration>);

impl DelayLevels {
    /// The delays of all levels.
    pub fn delays(&self) -> &[Duration] {
        &self.0
    }

    /// The delay of a level. Level 0 has none, and levels above the highest count as the highest.
    pub fn delay(&self, level: u64) -> Option<Duration> {
        let level = level.min(self.0.len() as u64) as usize;
        level.checked_sub(1).map(|index| self.0[index])
    }
}

impl Default for DelayLevels {
    fn default() -> DelayLevels {
        DelayLevels(DELAY_LEVELS_MS.map(Duration::from_millis).into())
    }
}

impl fmt::Display for DelayLevels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.show())
    }
}

impl SettingValue for DelayLevels {
    fn parse(text: &str) -> Result<DelayLevels, String> {
        let delay = |word: &str| {
            UNITS.into_iter().find_map(|(unit, seconds)| {
                let count: u32 = word.strip_suffix(unit)?.parse().ok()?;
                Some(Duration::from_secs(u64::from(count) * seconds))
            })
        };
        let delays: Option<Vec<Duration>> = text.split_whitespace().map(delay).collect();
        delays.filter(|delays| !delays.is_empty()).map(DelayLevels).ok_or_else(|| {
            "expected whole numbers with the unit s, m, h or d, such as \"1s 5m 2h 1d\"".to_owned()
        })
    }

    fn show(&self) -> String {
        let word = |delay: &Duration| {
            let (unit, seconds) =
                UNITS.into_iter().find(|(_, seconds)| delay.as_secs().is_multiple_of(*seconds))?;
            Some(format!("{}{unit}", delay.as_secs() / seconds))
        };
        self.0.iter().filter_map(word).collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_levels_are_read_and_written_as_in_rocketmq() {
        let usual = "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h";
        assert_eq!(DelayLevels::default().show(), usual);
        let levels = DelayLevels::parse(" 90s  1d").unwrap();
        let seconds = [0, 1, 2, u64::MAX].map(|level| levels.delay(level).map(|it| it.as_secs()));
        assert_eq!(seconds, [None, Some(90), Some(86_400), Some(86_400)]);
        for wrong in ["", "s", "1", "1s 5", "1ms", "-1s", "1s,5s", "99999999999d", "\u{e4}"] {
            assert!(DelayLevels::parse(wrong).is_err(), "{wrong}");
        }
    }
}

//! Which seeds of a generator run with the product's default settings.

/// The role, flush mode, delivery attempts and timeouts of a generated run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SeedSettings {
    /// As a user has them who sets nothing.
    #[default]
    Default,
    /// Drawn from the seed, or chosen so that rare cases are reached soon.
    Tuned,
}

impl SeedSettings {
    /// Both kinds. A seed that has found a bug runs with each.
    pub const ALL: [SeedSettings; 2] = [SeedSettings::Default, SeedSettings::Tuned];

    /// The settings of a seed. At least half of the seeds from 1 to any number have the defaults.
    ///
    /// The parity of the bits decides. A random draw would change what each seed generates, and
    /// generators use the seed's remainders for other choices.
    pub fn of(seed: u64) -> SeedSettings {
        if seed.count_ones() % 2 == 1 { SeedSettings::Default } else { SeedSettings::Tuned }
    }

    /// Whether these are the defaults.
    pub fn is_default(self) -> bool {
        self == SeedSettings::Default
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_least_half_of_the_seeds_have_the_defaults_whatever_their_last_digit() {
        let defaults = |last: u64| (1..=last).filter(|seed| SeedSettings::of(*seed).is_default());
        for last in 1..500 {
            assert!(2 * defaults(last).count() as u64 >= last, "up to {last}");
        }
        for digit in 0..10 {
            let count = defaults(2000).filter(|seed| seed % 10 == digit).count();
            assert!((50..=150).contains(&count), "{count} of 200 seeds that end in {digit}");
        }
    }
}

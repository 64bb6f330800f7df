//! Validates the settings of filter functions, and converts them for the shards.

use super::check::require;
use super::{BrokerConfig, ConfigError, OnOff};
use ringmq_core::{CallLimits, FilterFunctionConfig};
use ringmq_schema::limits::{BODY_BYTES_MAX, FUNCTION_BYTES_MAX};

/// Function instances per shard, if there is enough memory.
const INSTANCES_DEFAULT: u16 = 16;
/// Enough instances that the calls of one filter expression do not evict each other.
const INSTANCES_MIN: u16 = 3;

impl BrokerConfig {
    pub(super) fn check_functions(&self) -> Result<(), ConfigError> {
        let module_max = FUNCTION_BYTES_MAX as u64;
        let body_max = BODY_BYTES_MAX as u64;
        for (key, value, range, reason) in [
            ("max_function_bytes", self.max_function_bytes.0, 1..=module_max, "1 B to 768 KiB"),
            ("function_memory", self.function_memory.0, 64 << 10..=256 << 20, "64 KiB to 256 MiB"),
            ("function_body_bytes", self.function_body_bytes.0, 0..=body_max, "at most 4 MiB"),
            ("function_fuel", self.function_fuel.into(), 1..=100_000_000, "1 to 100000000"),
            ("function_share", self.function_share.into(), 1..=90, "1 to 90"),
        ] {
            require(range.contains(&value), key, reason)?;
        }
        Ok(())
    }

    /// Sets the default number of function instances, so that those of all shards use up to an
    /// eighth of `memory`.
    pub(super) fn fit_function_instances(&mut self, memory: u64, shards: u16) {
        let fitting = memory / 8 / (u64::from(shards) * self.function_memory.0).max(1);
        let count = fitting.clamp(INSTANCES_MIN.into(), INSTANCES_DEFAULT.into()) as u16;
        self.function_instances.get_or_insert(count);
    }

    pub(crate) fn function_config(&self) -> FilterFunctionConfig {
        FilterFunctionConfig {
            is_enabled: self.functions == OnOff::On,
            needs_confirmed_deploys: self.confirm_functions == OnOff::On,
            functions_max: self.max_functions,
            module_bytes: self.max_function_bytes.as_usize(),
            total_bytes: self.max_function_total_bytes.as_usize(),
            instances_max: self.function_instances.unwrap_or(INSTANCES_DEFAULT).into(),
            shard_time_percent: self.function_share,
            call_limits: CallLimits {
                memory_bytes: self.function_memory.as_usize(),
                body_bytes: self.function_body_bytes.as_usize(),
                fuel: self.function_fuel.into(),
                fuel_per_byte: self.function_fuel_per_byte.into(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `ringmq function test` runs with the engine's defaults.
    #[test]
    fn defaults_are_those_of_the_engine_and_instances_fit_the_memory() {
        assert_eq!(BrokerConfig::default().function_config(), FilterFunctionConfig::default());
        for (mib, instances) in [(64, 3), (512, 8), (4096, 16)] {
            let mut config = BrokerConfig::default();
            config.fit_memory(mib << 20, 2, 2);
            assert_eq!(config.function_config().instances_max, instances);
        }
        let all = BrokerConfig { function_share: 100, ..BrokerConfig::default() };
        assert!(all.check_functions().unwrap_err().to_string().contains("1 to 90"));
    }
}

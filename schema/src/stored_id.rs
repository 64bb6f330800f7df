//! Stored ids: a message's shard and its position in the shard's log.
//!
//! Together with the broker's name, the id is unique in the cluster for ever. RocketMQ calls it
//! `offsetMsgId`.

use crate::record::ALIGNMENT;
use std::fmt;
use std::str::FromStr;

/// The location of a message on a broker. As text, it is the shard and the position in hexadecimal:
/// `0003-00000000000a1b2c`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoredId {
    /// The shard.
    pub shard: u16,
    /// Position in its log.
    pub position: u64,
}

/// The text is not a [`StoredId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a stored id: expected four hexadecimal digits, a hyphen, and sixteen more")]
pub struct StoredIdError(pub String);

impl StoredId {
    /// Packs the id into one number of at most 63 bits, on a broker with this many shards.
    /// RocketMQ's clients identify transactions by such a number alone.
    pub fn to_number(self, shards: u16) -> u64 {
        self.position / ALIGNMENT as u64 * u64::from(shards.max(1)) + u64::from(self.shard)
    }

    /// The inverse of [`StoredId::to_number`].
    pub fn from_number(number: u64, shards: u16) -> StoredId {
        let shards = u64::from(shards.max(1));
        let position = (number / shards).saturating_mul(ALIGNMENT as u64);
        StoredId { shard: (number % shards) as u16, position }
    }
}

impl fmt::Display for StoredId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}-{:016x}", self.shard, self.position)
    }
}

impl FromStr for StoredId {
    type Err = StoredIdError;

    fn from_str(text: &str) -> Result<StoredId, StoredIdError> {
        let error = || StoredIdError(text.to_owned());
        let digits = |part: &str, count: usize| {
            let all = part.len() == count && part.bytes().all(|byte| byte.is_ascii_hexdigit());
            all.then(|| u64::from_str_radix(part, 16).ok()).flatten().ok_or_else(error)
        };
        let (shard, position) = text.split_once('-').ok_or_else(error)?;
        let shard = u16::try_from(digits(shard, 4)?).map_err(|_| error())?;
        Ok(StoredId { shard, position: digits(position, 16)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_round_trip_and_fit_63_bits() {
        for (shard, shards) in [(0, 1), (3, 4), (63, 64)] {
            for position in [0, 64, 1 << 56] {
                let id = StoredId { shard, position };
                assert_eq!(StoredId::from_number(id.to_number(shards), shards), id);
                assert!(id.to_number(shards) < 1 << 63);
            }
        }
        StoredId::from_number(u64::MAX, 0);
    }

    #[test]
    fn text_round_trips() {
        for (shard, position) in [(0, 0), (3, 0xa1b2c), (u16::MAX, u64::MAX)] {
            let id = StoredId { shard, position };
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        let id = StoredId { shard: 3, position: 0xa1b2c };
        assert_eq!(id.to_string(), "0003-00000000000a1b2c");
        assert_eq!("0003-00000000000A1B2C".parse(), Ok(id));
    }

    #[test]
    fn malformed_ids_are_rejected() {
        for text in [
            "",
            "-",
            "0003",
            "3-00000000000a1b2c",
            "0003-a1b2c",
            "0003-00000000000a1b2g",
            "+003-00000000000a1b2c",
            "0003-00000000000a1b2c-",
            "0003-00000000000a1b2c0",
            "01934f00-0000-7000-8000-000000000001",
        ] {
            assert_eq!(text.parse::<StoredId>(), Err(StoredIdError(text.to_owned())));
        }
    }
}

//! Consumers' filters: one tag, or an SQL92 expression. Whether a message matches is computed from
//! its generated attributes, never by parsing or evaluating an expression.

use crate::random::SeededRng;

/// Values of the property `region`; the first stands for a message without one.
const REGIONS: [&str; 4] = ["", "eu", "us", "asia"];
/// Exclusive upper bound of the property `amount`.
const AMOUNT_LIMIT: u64 = 100;
/// Number of message groups, counted from 1.
const MESSAGE_GROUPS: u64 = 12;

/// A message's generated properties and its message group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MessageAttributes {
    /// Index into `REGIONS`.
    region: u8,
    amount: u8,
    /// The number of the message group; 0: none.
    pub message_group: u8,
}

impl MessageAttributes {
    /// Generates random attributes, with a message group if `is_fifo`.
    pub fn generate(random: &mut SeededRng, is_fifo: bool) -> MessageAttributes {
        let region = random.index(REGIONS.len()) as u8;
        let amount = random.below(AMOUNT_LIMIT) as u8;
        // Message group 1 is busier than the others.
        let last = if random.once_in(5) { 1 } else { MESSAGE_GROUPS };
        let lane = if is_fifo { random.between(1, last) as u8 } else { 0 };
        MessageAttributes { region, amount, message_group: lane }
    }

    /// The value of the property `region`, if the message has one.
    pub fn region(&self) -> Option<&'static str> {
        (self.region > 0).then(|| REGIONS[usize::from(self.region)])
    }

    /// The value of the property `amount`.
    pub fn amount(&self) -> String {
        self.amount.to_string()
    }

    /// The message group.
    pub fn message_group_name(&self) -> Option<String> {
        (self.message_group > 0).then(|| format!("order-{}", self.message_group))
    }
}

/// The number in a name from [`MessageAttributes::message_group_name`]; 0 without a name, 255 for any other
/// name.
pub fn message_group_number(group: Option<&str>) -> u8 {
    let number = |group: &str| group.strip_prefix("order-")?.parse().ok();
    group.map_or(0, |group| number(group).unwrap_or(u8::MAX))
}

/// A consumer's filter, which the oracle can evaluate without the broker's SQL engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimFilter {
    /// Matches the tag with this hash.
    Tag(u32),
    /// Matches this region.
    RegionIs(u8),
    /// Matches any other region. A message without a region evaluates to unknown, and does not
    /// match.
    RegionIsNot(u8),
    /// Matches messages without a region, or with a larger amount than this.
    NoRegionOrAmountAbove(u8),
    /// Matches amounts in this inclusive range.
    AmountBetween(u8, u8),
    /// Matches this tag, given as name and hash, with at least this amount.
    TagAndMinAmount(&'static str, u32, u8),
}

impl SimFilter {
    /// Generates a random SQL filter. Some match nearly everything, some almost nothing.
    pub fn generate(random: &mut SeededRng, tags: &[&'static str]) -> SimFilter {
        let region = random.between(1, REGIONS.len() as u64 - 1) as u8;
        let amount = random.below(AMOUNT_LIMIT) as u8;
        match random.below(5) {
            0 => SimFilter::RegionIs(region),
            1 => SimFilter::RegionIsNot(region),
            2 => SimFilter::NoRegionOrAmountAbove(amount),
            3 => SimFilter::AmountBetween(
                amount,
                amount + random.between_skewed_low(1, AMOUNT_LIMIT) as u8,
            ),
            _ => {
                let tag = *random.pick(tags);
                SimFilter::TagAndMinAmount(tag, crc32fast::hash(tag.as_bytes()), amount)
            }
        }
    }

    /// The SQL92 expression; `None` for a tag filter.
    pub fn sql(&self) -> Option<String> {
        let name = |region: &u8| REGIONS[usize::from(*region)];
        Some(match self {
            SimFilter::Tag(_) => return None,
            SimFilter::RegionIs(region) => format!("region = '{}'", name(region)),
            SimFilter::RegionIsNot(region) => format!("NOT region = '{}'", name(region)),
            SimFilter::NoRegionOrAmountAbove(amount) => {
                format!("region IS NULL OR amount > {amount}")
            }
            SimFilter::AmountBetween(low, high) => format!("amount BETWEEN {low} AND {high}"),
            SimFilter::TagAndMinAmount(tag, _, low) => {
                format!("TAGS = '{tag}' AND amount >= {low}")
            }
        })
    }

    /// Whether a message with these attributes and this tag matches.
    pub fn matches(&self, attributes: &MessageAttributes, tag_hash: u32) -> bool {
        match self {
            SimFilter::Tag(tag) => *tag == tag_hash,
            SimFilter::RegionIs(region) => attributes.region == *region,
            SimFilter::RegionIsNot(region) => {
                attributes.region != 0 && attributes.region != *region
            }
            SimFilter::NoRegionOrAmountAbove(amount) => {
                attributes.region == 0 || attributes.amount > *amount
            }
            SimFilter::AmountBetween(low, high) => (*low..=*high).contains(&attributes.amount),
            SimFilter::TagAndMinAmount(_, tag, low) => {
                tag_hash == *tag && attributes.amount >= *low
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_told_apart_by_name() {
        let mut random = SeededRng::new(3);
        for _ in 0..100 {
            let is_fifo = random.percent(50);
            let attributes = MessageAttributes::generate(&mut random, is_fifo);
            assert_eq!(
                message_group_number(attributes.message_group_name().as_deref()),
                attributes.message_group
            );
            assert_eq!(is_fifo, attributes.message_group > 0);
        }
        assert_eq!(message_group_number(Some("another")), u8::MAX);
    }
}

//! What peers tell each other in `Hello`, and the oldest release that this one works with.
//!
//! Invariant: a peer is checked once, where its connection begins. Nothing else depends on its
//! version. Clients of older releases look like those of [`OLDEST_RELEASE`], and so do name servers
//! from 0.3.0 on. A request in a form that only those clients send is refused with `Unsupported`.

use crate::connection::{Hello, HelloAnswer};
use std::fmt::Display;

/// The oldest release whose servers and clients work with this one.
pub const OLDEST_RELEASE: &str = "0.5.0";
/// The highest version of the protocol.
pub const VERSION: u16 = 2;
/// The version that [`OLDEST_RELEASE`] speaks, like all releases before it.
pub const VERSION_MIN: u16 = 1;

/// In `HelloAnswer`: the broker wants producers to create topics that no broker has.
pub const FEATURE_CREATE_TOPICS: u64 = 1;
/// In `HelloAnswer`: access control is on, so only authenticated users are served.
pub const FEATURE_ACCESS: u64 = 1 << 2;
/// The bits that a peer of version 1 tests before it uses a feature. Version 2 implies them all.
pub const FEATURES: u64 = 0b11_1010 | 0x7f << 8 | BROKER_MARK | REGISTRATION_MARK;

/// In version 1, the newest bit in the response of a broker of [`OLDEST_RELEASE`].
const BROKER_MARK: u64 = 1 << 20;
/// The same in the response of a name server.
const NAME_SERVER_MARK: u64 = 1 << 13;
/// The same in a broker's `Hello` to a name server.
const REGISTRATION_MARK: u64 = 1 << 25;

/// Names the server that gave this response, if it is older than [`OLDEST_RELEASE`].
pub fn too_old_server(answer: &HelloAnswer<'_>) -> Option<String> {
    let lacks = |mark| answer.version() < VERSION && answer.features() & mark == 0;
    match answer.shards() {
        0 => lacks(NAME_SERVER_MARK).then(|| "the name server".to_owned()),
        _ => lacks(BROKER_MARK).then(|| format!("broker {}", answer.broker().unwrap_or_default())),
    }
}

/// Whether a broker may register at a name server after this `Hello`.
pub fn may_register(hello: &Hello<'_>) -> bool {
    hello.version() >= VERSION || hello.features() & REGISTRATION_MARK != 0
}

/// Says that a peer is older than [`OLDEST_RELEASE`], and what to do.
pub fn too_old_message(peer: impl Display) -> String {
    format!("{peer} is older than {OLDEST_RELEASE}: upgrade it to {OLDEST_RELEASE} first")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::HelloAnswerArgs;
    use crate::flatbuffers::FlatBufferBuilder;
    use crate::frame::read_table;

    fn is_refused(version: u16, features: u64, shards: u16) -> bool {
        let mut fbb = FlatBufferBuilder::new();
        let args = HelloAnswerArgs { version, features, shards, ..HelloAnswerArgs::default() };
        let answer = HelloAnswer::create(&mut fbb, &args);
        fbb.finish_minimal(answer);
        let table = fbb.finished_data().to_vec();
        too_old_server(&read_table::<HelloAnswer<'_>>(&table).unwrap()).is_some()
    }

    /// The numbers are those that the releases send.
    #[test]
    fn servers_are_refused_only_if_they_are_older_than_the_oldest_release() {
        assert!(is_refused(1, 0x7f3a, 2), "a broker of 0.4.0");
        assert!(!is_refused(1, 0x10_7f3a, 2), "a broker of 0.5.0");
        assert!(is_refused(1, 0xa, 0), "a name server of 0.2.0");
        assert!(!is_refused(1, 0x210a, 0), "a name server of 0.5.0");
        assert!(!is_refused(VERSION, 0, 2) && !is_refused(VERSION, 0, 0));
    }

    #[test]
    fn the_features_are_all_that_the_oldest_release_tests() {
        let bits = Vec::from_iter((0..64).filter(|bit| FEATURES >> bit & 1 != 0));
        assert_eq!(bits, [1, 3, 4, 5, 8, 9, 10, 11, 12, 13, 14, 20, 25]);
    }
}

//! Packets as the gateway sees them: the same for versions 3.1.1 and 5.

use super::start::Start;
use bytes::Bytes;
use ringmq_gateway_base::owners::OverLimit;
use ringmq_gateway_base::passwords::Rejected;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Why something is refused, as version 5 numbers it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Reason {
    Unspecified = 0x80,
    Malformed = 0x81,
    BadClientId = 0x85,
    BadPassword = 0x86,
    NotAuthorized = 0x87,
    Unavailable = 0x88,
    Busy = 0x89,
    ShuttingDown = 0x8b,
    BadMethod = 0x8c,
    TakenOver = 0x8e,
    BadFilter = 0x8f,
    BadName = 0x90,
    TooLarge = 0x95,
    QuotaExceeded = 0x97,
    BadFormat = 0x99,
}

/// A refusal, with a text for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) reason: Reason,
    pub(crate) text: String,
    pub(crate) permanence: Permanence,
}

/// Whether the same request would be refused again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Permanence {
    /// It may succeed later.
    Temporary,
    /// The gateway itself rejects it, until its settings or the ACLs change.
    Permanent,
    Unspecified,
}

impl From<Rejected> for Refusal {
    fn from(rejected: Rejected) -> Refusal {
        let reason = match rejected {
            Rejected::Anonymous | Rejected::NoUser(_) => Reason::NotAuthorized,
            Rejected::OverQuota(_) => Reason::QuotaExceeded,
            Rejected::Wrong => Reason::BadPassword,
            Rejected::Throttled => Reason::Busy,
            Rejected::Cluster(_) | Rejected::Unavailable(_) => Reason::Unavailable,
        };
        Refusal::new(reason, rejected.to_string())
    }
}

impl From<OverLimit> for Refusal {
    fn from(limit: OverLimit) -> Refusal {
        Refusal::new(Reason::QuotaExceeded, limit.to_string())
    }
}

impl Refusal {
    pub(crate) fn new(reason: Reason, text: impl Into<String>) -> Refusal {
        let permanence = match reason {
            Reason::Busy | Reason::Unavailable => Permanence::Temporary,
            _ => Permanence::Unspecified,
        };
        Refusal { reason, text: text.into(), permanence }
    }

    pub(crate) fn permanent(reason: Reason, text: impl Into<String>) -> Refusal {
        Refusal { reason, text: text.into(), permanence: Permanence::Permanent }
    }

    /// For an error of the cluster.
    pub(crate) fn of(reason: Reason, error: &ringmq::Error) -> Refusal {
        let permanence =
            if error.is_retryable() { Permanence::Temporary } else { Permanence::Unspecified };
        Refusal { reason, text: error.to_string(), permanence }
    }

    /// The cluster takes no more messages at the moment.
    pub(crate) fn quota() -> Refusal {
        Refusal::new(Reason::QuotaExceeded, "the cluster is busy")
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:#04x})", self.text, self.reason as u8)
    }
}

/// What a client sends.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Packet {
    Connect(Box<Connect>),
    Publish(Publish),
    /// The client has the message with this packet id.
    Acknowledged(u16),
    /// The same with quality of service 2: the client waits for the release of the packet id, unless it
    /// refused the message.
    Received {
        id: u16,
        is_refused: bool,
    },
    /// The client has forgotten the packet id of a message that it received.
    Completed(u16),
    /// The client knows that its own message with this packet id has arrived.
    Released(u16),
    Subscribe {
        id: u16,
        filters: Vec<Wanted>,
    },
    Unsubscribe {
        id: u16,
        filters: Vec<String>,
    },
    /// The client leaves. Without `is_quiet`, its will is published.
    Disconnect {
        is_quiet: bool,
        /// For how many seconds its session lasts, if that has changed.
        expiry: Option<u32>,
    },
}

/// The first packet of a connection.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Connect {
    /// Empty: the gateway chooses it.
    pub(crate) client: String,
    /// The client wants no earlier session.
    pub(crate) is_clean: bool,
    /// For how many seconds its session outlives the connection.
    pub(crate) expiry: u32,
    /// It can be told what became of its wishes.
    pub(crate) is_told: bool,
    /// Its version of MQTT, as operators see it.
    pub(crate) version: &'static str,
    /// Messages that it takes before it acknowledges the first, if it says so.
    pub(crate) receive_max: Option<u16>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Bytes>,
    /// It wants to prove who it is in another way.
    pub(crate) method: Option<String>,
    /// Published when the connection ends without a goodbye.
    pub(crate) will: Option<Publish>,
    /// But not before this many seconds are over.
    pub(crate) will_delay: u32,
}

/// A message.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Publish {
    /// Only with a quality of service above 0.
    pub(crate) id: Option<u16>,
    /// The client may have sent it before.
    pub(crate) is_repeat: bool,
    pub(crate) name: String,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    pub(crate) body: Bytes,
    pub(crate) properties: Properties,
}

/// What version 5 knows of a message beside its body.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Properties {
    /// For how many seconds somebody may want it.
    pub(crate) expiry: Option<u32>,
    pub(crate) is_text: bool,
    pub(crate) content_type: Option<String>,
    pub(crate) response_topic: Option<String>,
    pub(crate) correlation: Option<Vec<u8>>,
    /// In the sender's order. Names may repeat.
    pub(crate) user: Vec<(String, String)>,
}

/// A filter to subscribe to.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Wanted {
    pub(crate) filter: String,
    pub(crate) qos: u8,
    /// The client does not want its own messages.
    pub(crate) no_local: bool,
    /// Comes back with each message that the filter matches.
    pub(crate) number: Option<u32>,
    /// When it gets the messages that were kept.
    pub(crate) retained: Retained,
    /// New messages have the retain flag that their publisher gave them.
    pub(crate) as_published: bool,
    /// The client has not acknowledged all kept messages: a session that continues gets them again.
    pub(crate) is_owed_kept: bool,
    /// The user's ACLs deny it, and it continues when they allow it again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_suspended: bool,
    #[serde(flatten)]
    pub(crate) start: Start,
}

/// When a subscription gets the messages that were kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Retained {
    #[default]
    Always,
    /// Unless the client has the subscription already.
    IfNew,
    Never,
}

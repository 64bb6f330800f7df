//! Packets as the gateway sees them: the same for versions 3.1.1 and 5.

use super::start::SubscriptionStart;
use bytes::Bytes;
use ringmq_gateway_base::owners::UserLimitError;
use ringmq_gateway_base::passwords::LoginError;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The MQTT 5 reason code of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ReasonCode {
    Unspecified = 0x80,
    Malformed = 0x81,
    ProtocolError = 0x82,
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

/// An error for an MQTT client: a reason code and a reason string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MqttRejection {
    pub(crate) reason: ReasonCode,
    pub(crate) text: String,
    pub(crate) permanence: RejectionPermanence,
}

/// Whether the same request would be rejected again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectionPermanence {
    /// The request may succeed later.
    Temporary,
    /// The gateway itself rejects the request, until its settings or the ACLs change.
    Permanent,
    Unspecified,
}

impl From<LoginError> for MqttRejection {
    fn from(rejected: LoginError) -> MqttRejection {
        let reason = match rejected {
            LoginError::Anonymous | LoginError::NoUser(_) => ReasonCode::NotAuthorized,
            LoginError::OverQuota(_) => ReasonCode::QuotaExceeded,
            LoginError::BadCredentials => ReasonCode::BadPassword,
            LoginError::Throttled => ReasonCode::Busy,
            LoginError::Cluster(_) | LoginError::Unavailable(_) => ReasonCode::Unavailable,
        };
        MqttRejection::new(reason, rejected.to_string())
    }
}

impl From<UserLimitError> for MqttRejection {
    fn from(limit: UserLimitError) -> MqttRejection {
        MqttRejection::new(ReasonCode::QuotaExceeded, limit.to_string())
    }
}

impl MqttRejection {
    pub(crate) fn new(reason: ReasonCode, text: impl Into<String>) -> MqttRejection {
        let permanence = match reason {
            ReasonCode::Busy | ReasonCode::Unavailable => RejectionPermanence::Temporary,
            _ => RejectionPermanence::Unspecified,
        };
        MqttRejection { reason, text: text.into(), permanence }
    }

    pub(crate) fn permanent(reason: ReasonCode, text: impl Into<String>) -> MqttRejection {
        MqttRejection { reason, text: text.into(), permanence: RejectionPermanence::Permanent }
    }

    /// Wraps an error of the cluster. It is temporary if the error is retryable.
    pub(crate) fn from_error(reason: ReasonCode, error: &ringmq::Error) -> MqttRejection {
        let permanence = if error.is_retryable() {
            RejectionPermanence::Temporary
        } else {
            RejectionPermanence::Unspecified
        };
        MqttRejection { reason, text: error.to_string(), permanence }
    }

    /// The cluster takes no more messages at the moment.
    pub(crate) fn cluster_busy() -> MqttRejection {
        MqttRejection::new(ReasonCode::QuotaExceeded, "the cluster is busy")
    }
}

impl fmt::Display for MqttRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:#04x})", self.text, self.reason as u8)
    }
}

/// A decoded packet from a client.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum InboundPacket {
    Connect(Box<ConnectPacket>),
    Publish(PublishPacket),
    /// PUBACK, with its packet id.
    PubAck(u16),
    /// PUBREC. The client waits for PUBREL, unless it rejected the message.
    PubRec {
        id: u16,
        is_rejected: bool,
    },
    /// PUBCOMP, with its packet id.
    PubComp(u16),
    /// PUBREL, with its packet id.
    PubRel(u16),
    Subscribe {
        id: u16,
        filters: Vec<MqttSubscription>,
    },
    Unsubscribe {
        id: u16,
        filters: Vec<String>,
    },
    /// DISCONNECT. The will is published unless `discards_will` is set.
    Disconnect {
        discards_will: bool,
        /// The new session expiry interval in seconds, if the client changes it.
        session_expiry_s: Option<u32>,
    },
}

/// The first packet of a connection.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ConnectPacket {
    /// The client id. If it is empty, the gateway assigns one.
    pub(crate) client_id: String,
    /// The Clean Start flag: any earlier session is discarded.
    pub(crate) clean_start: bool,
    /// The session expiry interval, in seconds.
    pub(crate) session_expiry_s: u32,
    /// The client uses MQTT 5, so the CONNACK can tell it what was assigned or granted.
    pub(crate) is_v5: bool,
    /// The MQTT version, as operators see it.
    pub(crate) version: &'static str,
    /// The client's Receive Maximum: how many unacknowledged messages it accepts.
    pub(crate) receive_max: Option<u16>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Bytes>,
    /// The method of enhanced authentication, if the client requests one.
    pub(crate) auth_method: Option<String>,
    /// Published when the connection ends without a normal DISCONNECT.
    pub(crate) will: Option<PublishPacket>,
    /// The will delay interval, in seconds.
    pub(crate) will_delay_s: u32,
}

/// A PUBLISH from a client, or its will.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct PublishPacket {
    /// The packet id. QoS 0 has none.
    pub(crate) packet_id: Option<u16>,
    /// The DUP flag: the client may have sent the message before.
    pub(crate) is_duplicate: bool,
    pub(crate) mqtt_topic: String,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    pub(crate) body: Bytes,
    pub(crate) properties: PublishProperties,
}

/// The MQTT 5 properties of a message.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PublishProperties {
    /// The message expiry interval, in seconds.
    pub(crate) expiry: Option<u32>,
    pub(crate) is_text: bool,
    pub(crate) content_type: Option<String>,
    pub(crate) response_topic: Option<String>,
    pub(crate) correlation: Option<Vec<u8>>,
    /// User properties, in the sender's order. Names may repeat.
    pub(crate) user: Vec<(String, String)>,
}

/// A topic filter with its subscription options.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MqttSubscription {
    pub(crate) filter: String,
    pub(crate) qos: u8,
    /// The client does not want its own messages.
    pub(crate) no_local: bool,
    /// The subscription identifier, which is sent with each matching message.
    pub(crate) number: Option<u32>,
    /// When the subscription gets retained messages.
    pub(crate) retained: RetainedReplayPolicy,
    /// New messages have the retain flag that their publisher gave them.
    pub(crate) as_published: bool,
    /// The client has not acknowledged all retained messages, so a resumed session gets them again.
    pub(crate) is_owed_kept: bool,
    /// The user's ACLs deny the subscription, and it continues when they allow it again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_suspended: bool,
    #[serde(flatten)]
    pub(crate) start: SubscriptionStart,
}

/// When a subscription gets retained messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RetainedReplayPolicy {
    #[default]
    Always,
    /// Unless the client has the subscription already.
    IfNew,
    Never,
}

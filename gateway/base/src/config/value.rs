//! Values of settings that only the gateway has.

use ringmq_service::settings::{ByteSize, SettingFormat, SettingValue};

/// What chooses the queue of an MQTT message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MqttOrder {
    /// The message's MQTT topic.
    Topic,
    /// The user and client ID of its publisher.
    Publisher,
}

impl SettingValue for MqttOrder {
    fn parse(text: &str) -> Result<MqttOrder, String> {
        match text.trim() {
            "topic" => Ok(MqttOrder::Topic),
            "publisher" => Ok(MqttOrder::Publisher),
            _ => Err("expected topic or publisher".to_owned()),
        }
    }

    fn show(&self) -> String {
        match self {
            MqttOrder::Topic => "topic".to_owned(),
            MqttOrder::Publisher => "publisher".to_owned(),
        }
    }
}

/// The format of a string setting whose surrounding white space is removed.
pub(super) struct Trimmed;

impl SettingFormat<String> for Trimmed {
    fn parse(text: &str) -> Result<String, String> {
        Ok(text.trim().to_owned())
    }

    fn show(text: &String) -> String {
        text.clone()
    }
}

/// The format of a port setting: a number, `any` for a free port, or `0` for none.
pub(super) struct Port;

impl SettingFormat<Option<u16>> for Port {
    fn parse(text: &str) -> Result<Option<u16>, String> {
        match text.trim() {
            "any" => Ok(Some(0)),
            port => u16::parse(port).map(|port| Some(port).filter(|port| *port != 0)),
        }
    }

    fn show(port: &Option<u16>) -> String {
        match port {
            None => "0".to_owned(),
            Some(0) => "any".to_owned(),
            Some(port) => port.to_string(),
        }
    }
}

/// The format of a size setting: a number with its unit, up to what semaphores and frame lengths
/// can represent.
pub(super) struct Size;

impl SettingFormat<usize> for Size {
    fn parse(text: &str) -> Result<usize, String> {
        let fits = |bytes: &ByteSize| (1..=u64::from(u32::MAX / 8)).contains(&bytes.0);
        let bytes = Some(ByteSize::parse(text)?).filter(fits);
        bytes.map(ByteSize::as_usize).ok_or_else(|| "1 byte to 511 MiB are possible".to_owned())
    }

    fn show(bytes: &usize) -> String {
        ByteSize(*bytes as u64).show()
    }
}

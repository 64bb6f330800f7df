//! The address that RocketMQ's remoting clients are told.

use ringmq_service::settings::{SettingFormat, SettingValue};
use std::net::{IpAddr, SocketAddr};

/// Where clients reach the gateway, if not at its own address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdvertisedAddress {
    /// The IP address.
    pub ip: IpAddr,
    /// The port under which clients reach `broker_port`, if it is another one.
    pub broker_port: Option<u16>,
}

impl From<IpAddr> for AdvertisedAddress {
    fn from(ip: IpAddr) -> AdvertisedAddress {
        AdvertisedAddress { ip, broker_port: None }
    }
}

impl From<SocketAddr> for AdvertisedAddress {
    fn from(address: SocketAddr) -> AdvertisedAddress {
        AdvertisedAddress { ip: address.ip(), broker_port: Some(address.port()) }
    }
}

/// The format of `advertise`: nothing, `IP`, or `IP:PORT`.
pub(super) struct IpWithOptionalPort;

impl SettingFormat<Option<AdvertisedAddress>> for IpWithOptionalPort {
    fn parse(text: &str) -> Result<Option<AdvertisedAddress>, String> {
        match (SocketAddr::parse(text), <Option<IpAddr> as SettingValue>::parse(text)) {
            (Ok(address), _) if address.port() > 0 => Ok(Some(address.into())),
            (_, Ok(ip)) => Ok(ip.map(AdvertisedAddress::from)),
            _ => Err(format!("{text:?} is not an IP address, alone or with a port above 0")),
        }
    }

    fn show(address: &Option<AdvertisedAddress>) -> String {
        match *address {
            None => String::new(),
            Some(AdvertisedAddress { ip, broker_port: None }) => ip.to_string(),
            Some(AdvertisedAddress { ip, broker_port: Some(port) }) => {
                SocketAddr::new(ip, port).to_string()
            }
        }
    }
}

//! Chooses the address that the broker advertises to clients.
//!
//! Invariant: a configured address is used unchanged. A broker that listens on a wildcard address
//! advertises one that other machines can reach, if there is one.

use crate::config::BrokerConfig;
use std::net::{IpAddr, SocketAddr};

/// Returns the address to advertise to clients for a broker that listens on `address`.
pub(crate) fn advertised_address(config: &BrokerConfig, address: SocketAddr) -> String {
    match &config.advertise {
        Some(name) if name.parse::<SocketAddr>().is_ok() => name.clone(),
        Some(name)
            if name
                .rsplit_once(':')
                .is_some_and(|(host, port)| !host.contains(':') && port.parse::<u16>().is_ok()) =>
        {
            name.clone()
        }
        Some(name) => format!("{name}:{}", address.port()),
        None if address.ip().is_unspecified() => {
            SocketAddr::new(choose_local_ip(address.ip()), address.port()).to_string()
        }
        None => address.to_string(),
    }
}

/// Returns one of the machine's addresses, for a broker that listens on a wildcard address.
fn choose_local_ip(listen: IpAddr) -> IpAddr {
    let loopback = if listen.is_ipv4() {
        [127, 0, 0, 1].into()
    } else {
        IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1])
    };
    let interfaces = match if_addrs::get_if_addrs() {
        Ok(interfaces) => interfaces,
        Err(error) => {
            tracing::error!(
                "cannot list the addresses of this machine, so only local clients can connect to \
                 the broker: {error}. Set --advertise, or add AF_NETLINK to RestrictAddressFamilies \
                 in its systemd unit"
            );
            return loopback;
        }
    };
    let all: Vec<_> = interfaces.into_iter().map(|found| (found.ip(), found.name)).collect();
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let found = reachable_addresses(listen, &all, default_interface(&routes));
    match &found[..] {
        [] => tracing::warn!(
            "this machine has no externally reachable address, so only local clients can connect \
             to the broker. Set one with --advertise"
        ),
        [_] => {}
        [first, others @ ..] => {
            let others: Vec<_> = others.iter().map(ToString::to_string).collect();
            tracing::warn!(
                "clients are told to connect to {first}; this machine also has {}. Set the right one with --advertise",
                others.join(", ")
            );
        }
    }
    found.first().copied().unwrap_or(loopback)
}

/// Returns the addresses that other machines may reach, the likeliest first: that of the interface
/// with the default route.
fn reachable_addresses(
    listen: IpAddr,
    all: &[(IpAddr, String)],
    preferred: Option<&str>,
) -> Vec<IpAddr> {
    let is_candidate = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => listen.is_ipv6() && !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    let mut found: Vec<_> = all.iter().filter(|(ip, _)| is_candidate(ip)).collect();
    // A socket at `::` accepts IPv4 and IPv6, and more clients have IPv4.
    found.sort_by_key(|(ip, name)| (Some(name.as_str()) != preferred, ip.is_ipv6()));
    found.into_iter().map(|(ip, _)| *ip).collect()
}

/// Returns the interface of the default route, from the text of /proc/net/route.
fn default_interface(routes: &str) -> Option<&str> {
    let defaults = routes.lines().skip(1).filter_map(|line| {
        let mut fields = line.split_whitespace();
        let name = fields.next()?;
        let to = fields.next()?;
        let metric: u32 = fields.nth(4)?.parse().ok()?;
        (to == "00000000").then_some((metric, name))
    });
    defaults.min().map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_externally_reachable_address_is_advertised() {
        let all = [
            ("127.0.0.1", "lo"),
            ("172.17.0.1", "docker0"),
            ("fe80::1", "eth0"),
            ("2001:db8::7", "eth0"),
            ("192.168.1.7", "eth0"),
        ];
        let all = all.map(|(ip, name)| (ip.parse::<IpAddr>().unwrap(), name.to_owned()));
        let texts = |listen: &str, preferred| {
            let found = reachable_addresses(listen.parse().unwrap(), &all, preferred);
            found.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(texts("0.0.0.0", Some("eth0")), ["192.168.1.7", "172.17.0.1"]);
        assert_eq!(texts("::", Some("eth0")), ["192.168.1.7", "2001:db8::7", "172.17.0.1"]);
        assert_eq!(texts("0.0.0.0", None), ["172.17.0.1", "192.168.1.7"]);
        assert!(reachable_addresses([0, 0, 0, 0].into(), &all[..1], None).is_empty());
    }

    #[test]
    fn the_default_route_with_the_lowest_metric_wins() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask\n\
            wlan0 00000000 0101A8C0 0003 0 0 600 00000000 0 0 0\n\
            eth0 00000000 0101A8C0 0003 0 0 100 00000000 0 0 0\n\
            docker0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0\n";
        assert_eq!(default_interface(routes), Some("eth0"));
        assert_eq!(default_interface(""), None);
    }

    #[test]
    fn a_configured_address_is_advertised_unchanged() {
        let address = "0.0.0.0:7".parse().unwrap();
        for (name, announced) in [("a.b", "a.b:7"), ("a.b:9", "a.b:9"), ("[::2]:9", "[::2]:9")] {
            let config =
                BrokerConfig { advertise: Some(name.to_owned()), ..BrokerConfig::default() };
            assert_eq!(advertised_address(&config, address), announced);
        }
        let announced = advertised_address(&BrokerConfig::default(), address);
        assert!(announced.ends_with(":7") && !announced.starts_with("0.0.0.0"), "{announced}");
    }
}

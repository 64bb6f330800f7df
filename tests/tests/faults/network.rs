//! Hosts with addresses beyond loopback, on a switch that leads nowhere else.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::process::Command;

pub(crate) fn ip(args: &str) {
    let output = Command::new("ip").args(args.split(' ')).output().unwrap();
    assert!(output.status.success(), "ip {args}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Three hosts, and a hub with the test, in network namespaces.
pub(crate) struct Network {
    pub(crate) hub: String,
    pub(crate) hosts: Vec<String>,
}

pub(crate) fn address(host: usize) -> IpAddr {
    format!("10.77.0.{}", 10 + host).parse().unwrap()
}

pub(crate) const HUB: &str = "10.77.0.1";

impl Network {
    /// Makes it, and moves this thread to the hub: threads and processes that it starts are there too.
    pub(crate) fn new(test: &str) -> Network {
        let hub = format!("ringmq-{}-{test}", std::process::id());
        ip(&format!("netns add {hub}"));
        let mut network = Network { hub, hosts: Vec::new() };
        let hub = &network.hub;
        ip(&format!("-n {hub} link set dev lo up"));
        ip(&format!("-n {hub} link add name switch type bridge"));
        ip(&format!("-n {hub} address add {HUB}/24 dev switch"));
        ip(&format!("-n {hub} link set dev switch up"));
        for host in 0..3 {
            let namespace = format!("{}-{host}", network.hub);
            ip(&format!("netns add {namespace}"));
            network.hosts.push(namespace.clone());
            let hub = &network.hub;
            ip(&format!(
                "-n {hub} link add name to{host} type veth peer name net0 netns {namespace}"
            ));
            ip(&format!("-n {hub} link set dev to{host} master switch up"));
            ip(&format!("-n {namespace} address add {}/24 dev net0", address(host)));
            ip(&format!("-n {namespace} link set dev lo up"));
            ip(&format!("-n {namespace} link set dev net0 up"));
        }
        let file = std::fs::File::open(format!("/run/netns/{}", network.hub)).unwrap();
        let network_only = rustix::thread::LinkNameSpaceType::Network;
        rustix::thread::move_into_link_name_space(file.as_fd(), Some(network_only)).unwrap();
        network
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for namespace in self.hosts.iter().chain([&self.hub]) {
            let _ = Command::new("ip").args(["netns", "delete", namespace]).output();
        }
    }
}

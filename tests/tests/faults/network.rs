//! Virtual hosts with non-loopback addresses, on an isolated bridge.

use ringmq_test_kit::run_checked;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::process::Command;

pub(crate) fn run_ip(args: &str) {
    run_checked(Command::new("ip").args(args.split(' ')));
}

/// Network namespaces for three hosts, and for a hub in which the test runs.
pub(crate) struct VirtualNetwork {
    pub(crate) hub: String,
    pub(crate) hosts: Vec<String>,
}

pub(crate) fn host_address(host: usize) -> IpAddr {
    format!("10.77.0.{}", 10 + host).parse().unwrap()
}

pub(crate) const HUB_IP: &str = "10.77.0.1";

impl VirtualNetwork {
    /// Creates the network, and moves this thread to the hub's namespace. Threads and processes
    /// that it starts inherit that.
    pub(crate) fn new(test: &str) -> VirtualNetwork {
        let hub = format!("ringmq-{}-{test}", std::process::id());
        run_ip(&format!("netns add {hub}"));
        let mut network = VirtualNetwork { hub, hosts: Vec::new() };
        let hub = &network.hub;
        run_ip(&format!("-n {hub} link set dev lo up"));
        run_ip(&format!("-n {hub} link add name switch type bridge"));
        run_ip(&format!("-n {hub} address add {HUB_IP}/24 dev switch"));
        run_ip(&format!("-n {hub} link set dev switch up"));
        for host in 0..3 {
            let namespace = format!("{}-{host}", network.hub);
            run_ip(&format!("netns add {namespace}"));
            network.hosts.push(namespace.clone());
            let hub = &network.hub;
            run_ip(&format!(
                "-n {hub} link add name to{host} type veth peer name net0 netns {namespace}"
            ));
            run_ip(&format!("-n {hub} link set dev to{host} master switch up"));
            run_ip(&format!("-n {namespace} address add {}/24 dev net0", host_address(host)));
            run_ip(&format!("-n {namespace} link set dev lo up"));
            run_ip(&format!("-n {namespace} link set dev net0 up"));
        }
        let file = std::fs::File::open(format!("/run/netns/{}", network.hub)).unwrap();
        let network_only = rustix::thread::LinkNameSpaceType::Network;
        rustix::thread::move_into_link_name_space(file.as_fd(), Some(network_only)).unwrap();
        network
    }
}

impl Drop for VirtualNetwork {
    fn drop(&mut self) {
        for namespace in self.hosts.iter().chain([&self.hub]) {
            let _ = Command::new("ip").args(["netns", "delete", namespace]).output();
        }
    }
}

//! Fault injection on real disks and networks: `cargo xtask faults`.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A panic fails the test.

mod alerts;
mod browser;
mod cgroups;
mod decoders;
mod disk_faults;
mod disk_watermark;
mod dockerfile;
mod hosts;
mod kubernetes;
mod lost_site;
mod manual;
mod mount;
mod network;
mod packages;
mod partitions;
mod power_loss;
mod restore_page;
mod secure_cluster;
mod several_disks;
mod small_disk;
mod templates;
mod units;

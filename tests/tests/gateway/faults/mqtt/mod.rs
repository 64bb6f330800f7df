//! The MQTT clients of a fault run. Both teams use the same client ids.
//!
//! `TEAM/one/…` is a RingMQ topic with one queue, in which all messages of a publisher stay in order.
//! `TEAM/many/…` has queues on both replica sets, and keeps the order of each MQTT topic.

pub(super) mod checker;
mod device;
mod publisher;
mod subscriber;

use super::PASSWORD_TEAMS;
use super::session::FaultRunContext;
use device::MqttDevice;
use ringmq_tests::random::SeededRng;
use std::thread::Scope;

/// The MQTT topics of a team, each with the only one of [`FILTERS`] that matches it.
const TOPICS: [(&str, &str); 6] = [
    ("one/a", FILTERS[0]),
    ("many/a", FILTERS[0]),
    ("one/b", FILTERS[1]),
    ("many/b", FILTERS[2]),
    ("one/c", FILTERS[3]),
    ("many/c", FILTERS[3]),
];
const FILTERS: [&str; 4] = ["+/a", "one/b", "many/b", "+/c"];

pub(super) fn start<'a>(
    scope: &'a Scope<'a, '_>,
    context: &'a FaultRunContext,
    random: &mut SeededRng,
) {
    for team in PASSWORD_TEAMS {
        let mut device = |id| MqttDevice::new(context, (team, id), random.fork());
        for (id, qos_2_percent) in [("sensor-1", 0), ("sensor-2", 80)] {
            let device = device(id);
            scope.spawn(move || publisher::run(device, qos_2_percent));
        }
        for (id, qos) in [("lamp-1", 1), ("lamp-2", 2)] {
            let device = device(id);
            scope.spawn(move || subscriber::run(device, qos));
        }
    }
}

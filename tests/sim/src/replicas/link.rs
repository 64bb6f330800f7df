//! Connections of slaves to their master. Frames of one direction arrive in their order, or not at all once
//! the connection is closed. Each side learns of that in its own time.

use super::ReplicaSimulation;
use super::events::{BrokerEvent, ReplicaSimEvent};
use crate::CheckResult;
use ringmq_core::interface::Input;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, FrameHeader};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::ReplicateFetchAnswer;
use std::collections::VecDeque;

/// A slave's connection to its master, with the frames in transit.
#[derive(Debug)]
pub(super) struct SimReplicationLink {
    pub(super) slave: usize,
    pub(super) master: usize,
    to_master: VecDeque<Vec<u8>>,
    to_slave: VecDeque<Vec<u8>>,
    /// End position and send time of the last data sent to the slave.
    pub(super) last_sent_end_and_us: (u64, u64),
    /// The slave has closed the link. What it had sent may still arrive.
    closed_by_slave: bool,
}

impl ReplicaSimulation {
    /// Until when nothing gets from one broker to another.
    pub(super) fn partitioned_until(&self, from: usize, to: usize) -> u64 {
        self.partitioned_until_us.get(&(from, to)).copied().unwrap_or(0)
    }

    /// Whether nothing gets from one broker to another, or back.
    pub(super) fn is_partitioned(&self, one: usize, other: usize) -> bool {
        self.partitioned_until(one, other).max(self.partitioned_until(other, one)) > self.now_us
    }

    /// Connects a slave to its master, or schedules a retry.
    pub(super) fn connect_to_master(&mut self, slave: usize) -> CheckResult {
        // The slave may have a wrong master address.
        let master = match self.faults_enabled() && self.random.once_in(20) {
            true => self.random.index(self.brokers.len()),
            false => self.master_of(slave),
        };
        if slave == master
            || self.is_partitioned(slave, master)
            || self.brokers[master].host.core.is_none()
        {
            self.schedule_within(slave, 200_000, BrokerEvent::ConnectToMaster);
            return Ok(());
        }
        if self.brokers[slave].master_link.is_some() {
            return Ok(());
        }
        self.next_link += 1;
        let link = self.next_link;
        let to_master = VecDeque::new();
        let to_slave = VecDeque::new();
        let connection = SimReplicationLink {
            slave,
            master,
            to_master,
            to_slave,
            last_sent_end_and_us: (0, 0),
            closed_by_slave: false,
        };
        self.links.insert(link, connection);
        self.brokers[slave].master_link = Some(link);
        self.record_slave_master(slave, master);
        self.trace(|| format!("broker {slave} connects to {master}: link {link}"));
        self.process_input(slave, Input::MasterConnected)
    }

    /// Queues a frame on a link, and schedules its arrival.
    pub(super) fn send_frame(&mut self, link: u64, to_master: bool, frame: Vec<u8>) {
        let Some(slave) = self.links.get(&link).map(|link| link.slave) else { return };
        let sent_us =
            if to_master { self.now_us } else { self.transmitted_at_us(slave, frame.len()) };
        let connection = self.links.get_mut(&link).expect("it was just there");
        match to_master {
            true => connection.to_master.push_back(frame),
            false if connection.closed_by_slave => return,
            false => {
                let header = frame::parse_header(&frame, u32::MAX).ok().flatten();
                let is_handshake = |header: &FrameHeader| {
                    header.opcode() == Some(Opcode::ReplicateEpochs)
                        && header.status() == Status::Ok
                };
                self.brokers[connection.slave].has_unreported_disk_loss &=
                    !header.is_some_and(is_handshake);
                connection.last_sent_end_and_us =
                    parse_end_and_send_time(&frame).unwrap_or(connection.last_sent_end_and_us);
                connection.to_slave.push_back(frame);
            }
        }
        let at_us = sent_us + self.random.between(1, 2 * self.plan.network_us);
        self.events.schedule(at_us, ReplicaSimEvent::Frame { link, to_master });
    }

    /// Delivers the next frame of a link, unless a partition or a freeze delays it.
    pub(super) fn deliver_frame(&mut self, link: u64, to_master: bool) -> CheckResult {
        let Some(connection) = self.links.get(&link) else { return Ok(()) };
        let (from, to) = match to_master {
            true => (connection.slave, connection.master),
            false => (connection.master, connection.slave),
        };
        let blocked_until_us =
            self.partitioned_until(from, to).max(self.brokers[to].paused_until_us);
        if blocked_until_us > self.now_us {
            let at_us = blocked_until_us + self.random.between(1, 1000);
            self.events.schedule(at_us, ReplicaSimEvent::Frame { link, to_master });
            return Ok(());
        }
        let connection = self.links.get_mut(&link).expect("it was just there");
        let next = if to_master { &mut connection.to_master } else { &mut connection.to_slave };
        let Some(mut bytes) = next.pop_front() else { return Ok(()) };
        if self.tamper_frame_breaks_link(link, to_master, &mut bytes) {
            self.close_link(link, false);
            return Ok(());
        }
        let parsed = frame::parse(&bytes, u32::MAX);
        let frame = parsed.expect("brokers send frames").expect("brokers send whole frames");
        if !to_master {
            return match self.brokers[to].master_link == Some(link) {
                true => self.process_input(to, Input::FromMaster { frame }),
                false => Ok(()),
            };
        }
        self.schedule_turn_end(to);
        self.process_input(to, Input::Request { connection: link, frame })?;
        self.check_deposed_master(to)
    }

    /// Closes a link. With `by_slave`, the slave needs no notification.
    pub(super) fn close_link(&mut self, link: u64, by_slave: bool) {
        let Some(connection) = self.links.get_mut(&link) else { return };
        let SimReplicationLink { slave, master, closed_by_slave, .. } = *connection;
        if by_slave && self.elections.is_some() {
            connection.closed_by_slave = true;
            connection.to_slave.clear();
        } else {
            self.links.remove(&link);
            if closed_by_slave {
                return;
            }
        }
        // A silent connection loss may take long to detect.
        let delay_us = *self.random.pick(&[1_000, 1_000, 3_000_000]);
        if self.brokers[master].host.core.is_some() {
            self.schedule_within(master, delay_us, BrokerEvent::Closed { link });
        }
        if !by_slave && self.brokers[slave].host.core.is_some() {
            let delay_us = *self.random.pick(&[1_000, 1_000, 3_000_000]);
            self.schedule_within(slave, delay_us, BrokerEvent::Closed { link });
        }
    }

    /// Closes all links of a broker that went down.
    pub(super) fn close_links_of(&mut self, broker: usize) {
        let involves_broker = |link: &SimReplicationLink| {
            link.slave == broker && !link.closed_by_slave || link.master == broker
        };
        let all = self.links.iter().filter(|(_, link)| involves_broker(link));
        let links: Vec<u64> = all.map(|(link, _)| *link).collect();
        links.into_iter().for_each(|link| self.close_link(link, false));
    }

    /// Tells one side that its link is closed.
    pub(super) fn notify_link_closed(&mut self, broker: usize, link: u64) -> CheckResult {
        if self.brokers[broker].master_link != Some(link) {
            // What the slave had sent before arrives first.
            let slave = self.links.get(&link).map_or(broker, |link| link.slave);
            let blocked_until_us = self.partitioned_until(slave, broker);
            if slave != broker && blocked_until_us > self.now_us {
                self.schedule_at(broker, blocked_until_us + 2_000, BrokerEvent::Closed { link });
                return Ok(());
            }
            self.links.remove(&link);
            return self.process_input(broker, Input::ConnectionClosed { connection: link });
        }
        self.brokers[broker].master_link = None;
        self.schedule_within(broker, 500_000, BrokerEvent::ConnectToMaster);
        self.process_input(broker, Input::MasterDisconnected)
    }
}

/// The end position and the send time in a `ReplicateFetch` response.
fn parse_end_and_send_time(bytes: &[u8]) -> Option<(u64, u64)> {
    let frame = frame::parse(bytes, u32::MAX).ok().flatten()?;
    let is_fetch = frame.header.opcode() == Some(Opcode::ReplicateFetch);
    let response = frame::read_table::<ReplicateFetchAnswer<'_>>(frame.table).ok()?;
    let end = response.position() + response.gap_bytes() + frame.records.len() as u64;
    (is_fetch && frame.header.status() == Status::Ok).then_some((end, response.sent_us()))
}

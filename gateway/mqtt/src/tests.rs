//! Tests of sessions and mailboxes. Packets are built with the client side of the codec crate.

use super::mailbox::{ClientMailbox, MailboxLimits};
use super::messages::MqttDelivery;
use super::packet::{MqttRejection, MqttSubscription, PublishProperties, ReasonCode};
use super::session::{ClusterRequest, MqttSession, Qos2Step, ResumedPacketIds, SessionLimits};
use super::session_record::{QueueCursor, QueueCursors};
use super::shared::AckHandle;
use super::wire::{ConnAck, OutboundPublish, PacketTooLarge};
use crate::fuzzing::serve_with_fuzzed_rejections;
use bytes::BytesMut;
use mqtt_protocol_core::mqtt::common::Cursor;
use mqtt_protocol_core::mqtt::connection::Event;
use mqtt_protocol_core::mqtt::packet::{
    GenericPacketTrait as _, Packet, PacketType, Property, Qos, SubEntry, SubOpts, v3_1_1, v5_0,
};
use mqtt_protocol_core::mqtt::result_code::{
    ConnectReasonCode, ConnectReturnCode, DisconnectReasonCode, PubackReasonCode, SubackReturnCode,
};
use mqtt_protocol_core::mqtt::{Connection, Version, role};
use ringmq::Queue;
use ringmq_gateway_base::Config;
use ringmq_test_support::random::SmallRng;
use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

/// A client and its session.
struct SessionFixture {
    client: Connection<role::Client>,
    session: MqttSession,
    input: BytesMut,
}

impl SessionFixture {
    fn new(version: Version, config: &Config) -> SessionFixture {
        let session = MqttSession::new(SessionLimits::from_config(config));
        SessionFixture { client: Connection::new(version), session, input: BytesMut::new() }
    }

    /// A client that has received its CONNACK.
    fn connected(version: Version, config: &Config) -> SessionFixture {
        let mut pair = SessionFixture::new(version, config);
        let request = match version {
            Version::V5_0 => pair.send(v5_0::Connect::builder().client_id("c").unwrap().build()),
            _ => pair.send(v3_1_1::Connect::builder().client_id("c").unwrap().build()),
        };
        assert!(matches!(request, Some(ClusterRequest::Admit(_))), "{request:?}");
        pair.admit();
        pair.read();
        pair
    }

    /// Accepts the client's CONNECT.
    fn admit(&mut self) {
        self.session.finish_connect(Ok((&ConnAck::default(), ResumedPacketIds::default())));
    }

    /// Sends a packet. Returns what the session asks for.
    fn send<P: Into<Packet>, E: std::fmt::Debug>(
        &mut self,
        packet: Result<P, E>,
    ) -> Option<ClusterRequest> {
        for event in self.client.send(packet.unwrap().into()) {
            match event {
                Event::RequestSendPacket { packet, .. } => {
                    self.input.extend_from_slice(&packet.to_continuous_buffer());
                }
                Event::NotifyError(error) => panic!("{error}"),
                _ => {}
            }
        }
        self.session.handle_input(&mut self.input)
    }

    /// Decodes the packets that the session has sent to the client.
    fn read(&mut self) -> Vec<Packet> {
        let bytes = self.session.output().split();
        let mut packets = Vec::new();
        let mut cursor = Cursor::new(&bytes[..]);
        while (cursor.position() as usize) < bytes.len() {
            for event in self.client.recv(&mut cursor) {
                match event {
                    Event::NotifyPacketReceived(packet) => packets.push(packet),
                    Event::NotifyError(error) => panic!("{error}"),
                    _ => {}
                }
            }
        }
        packets
    }

    fn publish(&mut self, name: &str, qos: Qos, retain: bool) -> Option<ClusterRequest> {
        let id = (qos != Qos::AtMostOnce).then(|| self.client.acquire_packet_id().unwrap());
        if self.client.get_protocol_version() == Version::V5_0 {
            let publish = v5_0::Publish::builder().topic_name(name).unwrap().qos(qos);
            return self.send(publish.packet_id(id).retain(retain).payload("x").build());
        }
        let publish = v3_1_1::Publish::builder().topic_name(name).unwrap().qos(qos);
        self.send(publish.packet_id(id).retain(retain).payload("x").build())
    }
}

fn outgoing<'a>(
    body: &'a Arc<[u8]>,
    qos: u8,
    properties: &'a PublishProperties,
) -> OutboundPublish<'a> {
    OutboundPublish {
        mqtt_topic: "a",
        body,
        qos,
        fixed_packet_id: None,
        is_duplicate: false,
        properties,
        subscription_ids: &[7],
        retain: false,
    }
}

fn busy() -> Result<(), MqttRejection> {
    Err(MqttRejection::cluster_busy())
}

#[test]
fn an_mqtt_5_connack_has_the_capabilities_and_limits() {
    let mut pair = SessionFixture::new(Version::V5_0, &Config::default());
    let Some(ClusterRequest::Admit(connect)) =
        pair.send(v5_0::Connect::builder().keep_alive(10).build())
    else {
        panic!("the session asks who it is");
    };
    assert!(connect.client_id.is_empty() && connect.user.is_none());
    let assigned = Some("chosen".to_owned());
    let welcome =
        ConnAck { assigned_client_id: assigned, session_present: true, session_expiry_s: 7 };
    pair.session.finish_connect(Ok((&welcome, ResumedPacketIds::default())));
    let [Packet::V5_0Connack(connack)] = &pair.read()[..] else { panic!("a CONNACK") };
    assert_eq!(connack.reason_code(), ConnectReasonCode::Success);
    assert!(connack.session_present());
    let mut seen = 0;
    for property in connack.props() {
        seen += 1;
        match property {
            Property::SessionExpiryInterval(p) => assert_eq!(p.val(), 7),
            Property::RetainAvailable(p) => assert_eq!(p.val(), 1),
            Property::TopicAliasMaximum(p) => assert_eq!(p.val(), 16),
            Property::AssignedClientIdentifier(p) => assert_eq!(p.val(), "chosen"),
            Property::ReceiveMaximum(p) => assert_eq!(p.val(), 256),
            Property::MaximumPacketSize(p) => assert_eq!(p.val(), (4 << 20) + (64 << 10)),
            other => panic!("{other}"),
        }
    }
    assert_eq!(seen, 6);
    assert_eq!(pair.session.keep_alive(), Some(Duration::from_secs(15)));
    pair.session.handle_idle_timeout();
    let [Packet::V5_0Disconnect(disconnect)] = &pair.read()[..] else { panic!("a DISCONNECT") };
    assert_eq!(disconnect.reason_code(), Some(DisconnectReasonCode::KeepAliveTimeout));
}

#[test]
fn a_client_that_times_out_before_its_connect_gets_no_packet() {
    let mut session = MqttSession::new(SessionLimits::from_config(&Config::default()));
    session.handle_idle_timeout();
    assert!(session.is_closed() && session.output().is_empty());
}

#[test]
fn messages_are_acknowledged_in_order_each_after_it_is_stored() {
    for version in [Version::V3_1_1, Version::V5_0] {
        let mut pair = SessionFixture::connected(version, &Config::default());
        for number in 0..3 {
            let request = pair.publish("a/b", Qos::AtLeastOnce, false);
            let Some(ClusterRequest::Store(stored, publish)) = request else {
                panic!("{request:?}")
            };
            assert_eq!((stored, &*publish.mqtt_topic, &*publish.body), (number, "a/b", &b"x"[..]));
        }
        pair.session.finish_publish(2, Ok(()));
        pair.session.finish_publish(1, Ok(()));
        assert!(pair.read().is_empty(), "the first is not stored");
        pair.session.finish_publish(0, Ok(()));
        let ids = pair.read().into_iter().map(|packet| match packet {
            Packet::V3_1_1Puback(ack) => ack.packet_id(),
            Packet::V5_0Puback(ack) => ack.packet_id(),
            other => panic!("{other}"),
        });
        assert_eq!(ids.collect::<Vec<_>>(), [1, 2, 3]);
    }
}

#[test]
fn clients_learn_that_a_message_is_rejected() {
    let mut pair = SessionFixture::connected(Version::V5_0, &Config::default());
    pair.publish("a", Qos::AtLeastOnce, false);
    assert_eq!(pair.publish("$SYS/a", Qos::AtLeastOnce, false), None);
    assert_eq!(pair.publish(&"a/".repeat(40), Qos::AtLeastOnce, false), None);
    pair.session.finish_publish(0, busy());
    let expected = [
        PubackReasonCode::QuotaExceeded,
        PubackReasonCode::NotAuthorized,
        PubackReasonCode::TopicNameInvalid,
    ];
    for (packet, reason) in pair.read().into_iter().zip(expected) {
        let Packet::V5_0Puback(ack) = packet else { panic!("{packet}") };
        assert_eq!(ack.reason_code(), Some(reason));
        assert!(ack.props().as_ref().is_some_and(|props| props.len() == 1), "no text: {ack}");
    }
    assert!(!pair.session.is_closed());
    // Version 3.1.1 has no reason codes: the client sends the message again on its next connection.
    let mut pair = SessionFixture::connected(Version::V3_1_1, &Config::default());
    pair.publish("a", Qos::AtLeastOnce, false);
    pair.session.finish_publish(0, busy());
    assert!(pair.read().is_empty() && pair.session.is_closed());
}

#[test]
fn a_client_without_reason_codes_gets_no_acknowledgement_for_a_rejected_message_by_default() {
    let dropping = Config { mqtt_drop_rejected: true, ..Config::default() };
    for (config, drops) in [(Config::default(), false), (dropping, true)] {
        for (name, qos) in [("$aws/x", Qos::AtLeastOnce), (&*"a/".repeat(40), Qos::ExactlyOnce)] {
            let mut pair = SessionFixture::connected(Version::V3_1_1, &config);
            pair.publish("earlier", Qos::AtLeastOnce, false);
            assert_eq!(pair.publish(name, qos, false), None);
            assert_eq!(pair.publish("later", Qos::AtLeastOnce, false).is_some(), drops);
            pair.session.finish_publish(0, Ok(()));
            assert_eq!(pair.read().len(), 1 + usize::from(drops));
            assert_eq!(pair.session.take_dropped(), u64::from(drops));
            assert_eq!(pair.session.is_closed(), !drops);
        }
    }
}

#[test]
fn each_qos_2_step_waits_until_it_is_durable() {
    for version in [Version::V3_1_1, Version::V5_0] {
        let mut pair = SessionFixture::connected(version, &Config::default());
        let is = |packet: &Packet, kind: PacketType| packet.packet_type() == kind;
        // A message of the client.
        assert!(matches!(
            pair.publish("a", Qos::ExactlyOnce, false),
            Some(ClusterRequest::Store(0, _))
        ));
        pair.session.finish_publish(0, Ok(()));
        let packets = pair.read();
        assert!(matches!(&packets[..], [one] if is(one, PacketType::Pubrec)), "{packets:?}");
        let release = || v3_1_1::Pubrel::builder().packet_id(1).build();
        let request = match version {
            Version::V5_0 => pair.send(v5_0::Pubrel::builder().packet_id(1).build()),
            _ => pair.send(release()),
        };
        assert_eq!(request, Some(ClusterRequest::PersistQos2Step(Qos2Step::PubRel(1))));
        assert!(pair.read().is_empty());
        pair.session.finish_qos2_step(Qos2Step::PubRel(1));
        let packets = pair.read();
        assert!(matches!(&packets[..], [one] if is(one, PacketType::Pubcomp)), "{packets:?}");
        // A message for the client, with a packet id that it has on each connection.
        let body = Arc::from(&b"x"[..]);
        let properties = Default::default();
        let message = outgoing(&body, 2, &properties);
        let message = OutboundPublish { fixed_packet_id: Some(40_000), ..message };
        pair.session.send(&message, &mut None).unwrap();
        assert!(pair.session.is_in_flight(40_000));
        let packets = pair.read();
        assert!(matches!(&packets[..], [one] if is(one, PacketType::Publish)), "{packets:?}");
        let request = match version {
            Version::V5_0 => pair.send(v5_0::Pubrec::builder().packet_id(40_000).build()),
            _ => pair.send(v3_1_1::Pubrec::builder().packet_id(40_000).build()),
        };
        assert_eq!(request, Some(ClusterRequest::PersistQos2Step(Qos2Step::PubRec(40_000))));
        assert!(pair.read().is_empty());
        pair.session.finish_qos2_step(Qos2Step::PubRec(40_000));
        let packets = pair.read();
        assert!(matches!(&packets[..], [one] if is(one, PacketType::Pubrel)), "{packets:?}");
        let request = match version {
            Version::V5_0 => pair.send(v5_0::Pubcomp::builder().packet_id(40_000).build()),
            _ => pair.send(v3_1_1::Pubcomp::builder().packet_id(40_000).build()),
        };
        assert_eq!(request, Some(ClusterRequest::PersistQos2Step(Qos2Step::PubComp(40_000))));
        assert!(!pair.session.is_in_flight(40_000));
    }
}

#[test]
fn qos_2_handshakes_of_an_earlier_connection_are_completed() {
    for version in [Version::V3_1_1, Version::V5_0] {
        let mut session = MqttSession::new(SessionLimits::from_config(&Config::default()));
        let is_5 = version == Version::V5_0;
        let connect: &[u8] = match is_5 {
            // Receive Maximum is 1.
            true => b"\x10\x11\0\x04MQTT\x05\0\0\0\x03\x21\0\x01\0\x01c",
            false => b"\x10\x0d\0\x04MQTT\x04\0\0\0\0\x01c",
        };
        let take = |session: &mut MqttSession, bytes: &[u8]| {
            session.handle_input(&mut BytesMut::from(bytes))
        };
        assert!(matches!(take(&mut session, connect), Some(ClusterRequest::Admit(_))));
        let numbers =
            ResumedPacketIds { awaiting_pubrel: vec![7], pubrels_to_resend: vec![40_000, 40_001] };
        session.finish_connect(Ok((&ConnAck::default(), numbers)));
        let output = session.output().split();
        let release = |id: u16| [&[0x62, 2][..], &id.to_be_bytes()].concat();
        assert!(output.ends_with(&release(if is_5 { 40_000 } else { 40_001 })), "{output:?}");
        assert_eq!(session.can_send(), !is_5);
        let completed = [&[0x70, 2][..], &40_000_u16.to_be_bytes()].concat();
        assert_eq!(
            take(&mut session, &completed),
            Some(ClusterRequest::PersistQos2Step(Qos2Step::PubComp(40_000)))
        );
        session.finish_qos2_step(Qos2Step::PubComp(40_000));
        assert_eq!(session.output().split()[..], if is_5 { release(40_001) } else { vec![] });
        // The message may be stored.
        let repeated = |id: u8| {
            let body: &[u8] = if is_5 { b"\0\x01a\0\x07\0x" } else { b"\0\x01a\0\x07x" };
            let mut packet = [&[0x3c, body.len() as u8], body].concat();
            packet[6] = id;
            // Paho can resend without the DUP flag.
            packet[0] &= if is_5 { 0xff } else { !0x08 };
            packet
        };
        let request = take(&mut session, &repeated(7));
        assert!(
            matches!(&request, Some(ClusterRequest::Store(0, one)) if one.is_duplicate),
            "{request:?}"
        );
        assert_eq!(take(&mut session, &repeated(7)), None, "it is being stored");
        session.finish_publish(0, Ok(()));
        assert_eq!(session.output().split()[..], [0x50, 2, 0, 7]);
        // The message is stored, but the client missed the PUBREC.
        assert_eq!(take(&mut session, &repeated(7)), None);
        assert_eq!(session.output().split()[..], [0x50, 2, 0, 7]);
        assert!(matches!(
            take(&mut session, b"\x62\x02\0\x07"),
            Some(ClusterRequest::PersistQos2Step(Qos2Step::PubRel(7)))
        ));
        // The client may repeat its PUBREL, and gets the PUBCOMP once the step is durable.
        assert_eq!(take(&mut session, b"\x62\x02\0\x07"), None);
        assert!(session.output().is_empty());
        session.finish_qos2_step(Qos2Step::PubRel(7));
        assert_eq!(session.output().split()[..], [0x70, 2, 0, 7]);
        // A PUBREL for a packet id that is unknown, or was already released.
        assert_eq!(
            take(&mut session, b"\x62\x02\0\x08"),
            Some(ClusterRequest::PersistQos2Step(Qos2Step::PubRel(8)))
        );
        assert!(session.output().is_empty());
        session.finish_qos2_step(Qos2Step::PubRel(8));
        let expected: &[u8] = if is_5 { &[0x70, 3, 0, 8, 0x92] } else { &[0x70, 2, 0, 8] };
        assert_eq!(session.output().split()[..], *expected);
    }
}

#[test]
fn a_shared_subscription_needs_a_name_and_a_filter() {
    // The codec crate itself checks share names in MQTT 5.
    let mut pair = SessionFixture::connected(Version::V3_1_1, &Config::default());
    let id = pair.client.acquire_packet_id().unwrap();
    let filters = ["$share/group/a/#", "$share/group", "$share//a", "$share/+/a"];
    let entries = filters.map(|filter| SubEntry::new(filter, SubOpts::new()).unwrap()).to_vec();
    let request = pair.send(v3_1_1::Subscribe::builder().packet_id(id).entries(entries).build());
    let Some(ClusterRequest::Subscribe(filters)) = request else { panic!("{request:?}") };
    let results: Vec<_> = filters.into_iter().map(|wanted| Ok(wanted?.qos)).collect();
    pair.session.finish_subscribe(&results);
    let [Packet::V3_1_1Suback(suback)] = &pair.read()[..] else { panic!("a SUBACK") };
    let bad = SubackReturnCode::Failure;
    assert_eq!(suback.return_codes(), [SubackReturnCode::SuccessMaximumQos0, bad, bad, bad]);
}

#[test]
fn a_will_is_published_unless_the_client_sends_disconnect() {
    let connect = || {
        let connect = v3_1_1::Connect::builder().client_id("c").unwrap();
        connect.will_message("gone", b"c", Qos::AtLeastOnce, false).unwrap().build()
    };
    let connected = || {
        let mut pair = SessionFixture::new(Version::V3_1_1, &Config::default());
        pair.send(connect());
        pair.admit();
        pair.read();
        pair
    };
    assert_eq!(connected().session.will_delay(), Some(0));
    let mut pair = connected();
    pair.send(v3_1_1::Disconnect::builder().build());
    assert!(pair.session.is_closed() && pair.session.will_delay().is_none());
    // The client may never connect again.
    let mut pair = connected();
    pair.session.disconnect(MqttRejection::new(ReasonCode::ShuttingDown, "the gateway stops"));
    assert_eq!(pair.session.will_delay(), Some(0));
    // A rejected CONNECT leaves no will.
    let mut pair = SessionFixture::new(Version::V3_1_1, &Config::default());
    pair.send(connect());
    pair.session.finish_connect(Err(MqttRejection::new(ReasonCode::BadPassword, "wrong")));
    let [Packet::V3_1_1Connack(connack)] = &pair.read()[..] else { panic!("a CONNACK") };
    assert_eq!(connack.return_code(), ConnectReturnCode::BadUserNameOrPassword);
    assert!(pair.session.will_delay().is_none());
}

#[test]
fn a_connect_with_an_invalid_will_is_rejected() {
    for (key, value) in [("note", "two\nlines"), ("mqtt.qos", "2")] {
        let mut pair = SessionFixture::new(Version::V5_0, &Config::default());
        let property = mqtt_protocol_core::mqtt::packet::UserProperty::new(key, value).unwrap();
        let connect = v5_0::Connect::builder().client_id("c").unwrap();
        let connect = connect.will_message("gone", b"c", Qos::AtLeastOnce, false).unwrap();
        assert!(pair.send(connect.will_props(vec![property.into()]).build()).is_none());
        let [Packet::V5_0Connack(connack)] = &pair.read()[..] else { panic!("a CONNACK") };
        assert_eq!(connack.reason_code(), ConnectReasonCode::PayloadFormatInvalid);
    }
}

#[test]
fn devices_with_version_3_1_and_bridges_are_served() {
    for (connect, version, is_bridge) in [
        (&b"\x10\x0f\0\x06MQIsdp\x03\0\0\x3c\0\x01c"[..], "3.1", false),
        (b"\x10\x0f\0\x06MQIsdp\x83\0\0\x3c\0\x01c", "3.1", true),
        (b"\x10\x0d\0\x04MQTT\x84\0\0\x3c\0\x01c", "3.1.1", true),
    ] {
        let mut session = MqttSession::new(SessionLimits::from_config(&Config::default()));
        let request = session.handle_input(&mut BytesMut::from(connect));
        assert!(
            matches!(&request, Some(ClusterRequest::Admit(it)) if it.version == version),
            "{request:?}"
        );
        let welcome = ConnAck { session_present: true, ..ConnAck::default() };
        session.finish_connect(Ok((&welcome, ResumedPacketIds::default())));
        assert_eq!(session.output()[..], [0x20, 2, u8::from(version != "3.1"), 0]);
        let first = if version == "3.1" { 0x8a } else { 0x82 };
        let request =
            session.handle_input(&mut BytesMut::from(&[first, 6, 0, 1, 0, 1, b'a', 1][..]));
        let Some(ClusterRequest::Subscribe(mut filters)) = request else { panic!("{request:?}") };
        let wanted = filters.remove(0).unwrap();
        assert_eq!([wanted.no_local, wanted.as_published], [is_bridge; 2]);
    }
}

#[test]
fn an_unknown_version_is_rejected_with_its_own_code() {
    let mut session = MqttSession::new(SessionLimits::from_config(&Config::default()));
    let mut bytes = BytesMut::from(&b"\x10\x0f\0\x06MQIsdp\x02\x02\0\x3c\0\x01c"[..]);
    assert_eq!(session.handle_input(&mut bytes), None);
    assert_eq!(session.output()[..], [0x20, 2, 0, 1]);
    assert!(session.is_closed());
}

#[test]
fn each_limit_holds() {
    let config = Config { mqtt_client_id_bytes_max: 3, ..Config::default() };
    let mut pair = SessionFixture::new(Version::V3_1_1, &config);
    assert_eq!(pair.send(v3_1_1::Connect::builder().client_id("long").unwrap().build()), None);
    let [Packet::V3_1_1Connack(connack)] = &pair.read()[..] else { panic!("a CONNACK") };
    assert_eq!(connack.return_code(), ConnectReturnCode::IdentifierRejected);

    let config = Config { mqtt_packet_bytes_max: 64, ..Config::default() };
    let mut pair = SessionFixture::connected(Version::V3_1_1, &config);
    assert_eq!(pair.publish(&"a".repeat(70), Qos::AtMostOnce, false), None);
    assert!(pair.session.is_closed());

    // A client that does not know how many messages it may send waits.
    let config = Config { mqtt_receive_max: 2, ..Config::default() };
    let mut pair = SessionFixture::connected(Version::V3_1_1, &config);
    let request: Vec<_> = (0..3).map(|_| pair.publish("a", Qos::AtLeastOnce, false)).collect();
    assert!(request[1].is_some() && request[2].is_none() && !pair.session.is_closed());
    pair.session.finish_publish(0, Ok(()));
    assert!(matches!(
        pair.session.handle_input(&mut pair.input),
        Some(ClusterRequest::Store(2, _))
    ));

    let config = Config { mqtt_unacknowledged_max: 2, ..Config::default() };
    let mut pair = SessionFixture::connected(Version::V3_1_1, &config);
    let body = Arc::from(&b"x"[..]);
    let properties = Default::default();
    let message = outgoing(&body, 1, &properties);
    for can_send in [true, true, false] {
        assert_eq!(pair.session.can_send(), can_send);
        pair.session.send(&message, &mut None).unwrap();
    }
    pair.read();
    for id in 1..3 {
        pair.send(v3_1_1::Puback::builder().packet_id(id).build());
    }
    assert!(pair.session.can_send());
}

#[test]
fn a_client_whose_messages_wait_for_a_broker_gets_its_pingresp() {
    let config = Config { mqtt_receive_max: 2, ..Config::default() };
    let mut pair = SessionFixture::connected(Version::V5_0, &config);
    (0..2).for_each(|_| drop(pair.publish("a", Qos::AtLeastOnce, false)));
    assert_eq!(pair.send(v5_0::Pingreq::builder().build()), None);
    assert!(matches!(pair.read()[..], [Packet::V5_0Pingresp(_)]));
}

#[test]
fn a_client_gets_no_larger_packets_and_no_more_messages_than_it_wants() {
    let mut pair = SessionFixture::new(Version::V5_0, &Config::default());
    let props = vec![
        mqtt_protocol_core::mqtt::packet::MaximumPacketSize::new(20).unwrap().into(),
        mqtt_protocol_core::mqtt::packet::ReceiveMaximum::new(1).unwrap().into(),
    ];
    pair.send(v5_0::Connect::builder().client_id("c").unwrap().props(props).build());
    // The CONNACK exceeds the client's maximum packet size.
    pair.admit();
    assert!(pair.session.is_closed());

    let mut pair = SessionFixture::new(Version::V5_0, &Config::default());
    let props = vec![
        mqtt_protocol_core::mqtt::packet::MaximumPacketSize::new(60).unwrap().into(),
        mqtt_protocol_core::mqtt::packet::ReceiveMaximum::new(1).unwrap().into(),
    ];
    pair.send(v5_0::Connect::builder().client_id("c").unwrap().props(props).build());
    pair.admit();
    let properties = Default::default();
    let small = Arc::from(&b"x"[..]);
    let large = Arc::from([0; 60]);
    let message = |body| outgoing(body, 1, &properties);
    assert_eq!(pair.session.send(&message(&large), &mut None), Err(PacketTooLarge));
    assert!(pair.session.can_send());
    let (done, mut consumed) = tokio::sync::oneshot::channel();
    pair.session.send(&message(&small), &mut Some(AckHandle::Feeder(done))).unwrap();
    assert!(!pair.session.can_send(), "the client takes one at a time");
    pair.read();
    consumed.try_recv().unwrap_err();
    pair.send(v5_0::Puback::builder().packet_id(1).build());
    consumed.try_recv().unwrap();
}

/// The bytes of a client that connects, publishes, subscribes and disconnects.
fn sample_traffic(version: Version) -> Vec<u8> {
    let mut pair = SessionFixture::new(version, &Config::default());
    let mut sent = Vec::new();
    let mut capture = |pair: &mut SessionFixture| sent.extend_from_slice(&pair.input.split());
    let is_5 = version == Version::V5_0;
    // The session takes nothing, so that everything is left in the input.
    pair.session.disconnect(MqttRejection::cluster_busy());
    if is_5 {
        pair.send(v5_0::Connect::builder().client_id("c").unwrap().user_name("u").unwrap().build());
    } else {
        let connect = v3_1_1::Connect::builder().client_id("c").unwrap();
        let will = connect.will_message("w", b"gone", Qos::AtLeastOnce, false);
        pair.send(will.unwrap().build());
    }
    capture(&mut pair);
    let connack: &[u8] = if is_5 { &[0x20, 3, 0, 0, 0] } else { &[0x20, 2, 0, 0] };
    pair.client.recv(&mut Cursor::new(connack));
    for qos in [Qos::AtMostOnce, Qos::AtLeastOnce, Qos::AtLeastOnce] {
        pair.publish("a/b", qos, false);
    }
    let entries = || vec![SubEntry::new("a/+", SubOpts::new().set_qos(Qos::AtLeastOnce)).unwrap()];
    let id = pair.client.acquire_packet_id().unwrap();
    let other = pair.client.acquire_packet_id().unwrap();
    if is_5 {
        pair.send(v5_0::Subscribe::builder().packet_id(id).entries(entries()).build());
        let unsubscribe = v5_0::Unsubscribe::builder().packet_id(other).entries(["a/+"]);
        pair.send(unsubscribe.unwrap().build());
        pair.send(v5_0::Pingreq::builder().build());
        pair.send(v5_0::Disconnect::builder().build());
    } else {
        pair.send(v3_1_1::Subscribe::builder().packet_id(id).entries(entries()).build());
        let unsubscribe = v3_1_1::Unsubscribe::builder().packet_id(other).entries(["a/+"]);
        pair.send(unsubscribe.unwrap().build());
        pair.send(v3_1_1::Pingreq::builder().build());
        pair.send(v3_1_1::Disconnect::builder().build());
    }
    capture(&mut pair);
    sent
}

#[test]
fn mutated_packets_never_panic() {
    for version in [Version::V3_1_1, Version::V5_0] {
        let intact = sample_traffic(version);
        assert!(intact.len() > 60, "{intact:?}");
        serve_with_fuzzed_rejections(&intact);
        for seed in 1..20_000 {
            let mut random = SmallRng::xorshift(seed);
            let mut bytes = intact.clone();
            for _ in 0..=random.below(4) {
                let at = random.below(bytes.len());
                match random.below(4) {
                    0 => bytes[at] = random.below(256) as u8,
                    1 => bytes[at] ^= 1 << random.below(8),
                    2 => drop(bytes.remove(at)),
                    _ => bytes.insert(at, random.below(256) as u8),
                }
            }
            serve_with_fuzzed_rejections(&bytes);
        }
    }
}

fn delivery(offset: u64, publisher: Option<&str>) -> Arc<MqttDelivery> {
    let name = "a/b".to_owned();
    let publisher = publisher.map(str::to_owned);
    Arc::new(MqttDelivery::without_properties(
        Queue::new("mqtt", "a", 0),
        offset,
        name,
        b"x",
        publisher,
    ))
}

fn mailbox(messages: usize) -> Arc<ClientMailbox> {
    let limits = MailboxLimits {
        messages,
        bytes: 1 << 20,
        subscriptions: 2,
        unacknowledged: 1,
        qos0_lag_max_ms: 60_000,
    };
    Arc::new(ClientMailbox::new(0, "c", Ipv4Addr::LOCALHOST.into(), limits))
}

fn subscription(filter: &str, qos: u8, number: u32) -> MqttSubscription {
    MqttSubscription {
        filter: filter.to_owned(),
        qos,
        number: Some(number),
        ..MqttSubscription::default()
    }
}

#[test]
fn a_slow_client_gets_the_rest_from_the_log_once_and_in_order() {
    let mailbox = mailbox(4);
    mailbox.subscribe(subscription("a/b", 1, 1)).unwrap();
    (0..10).for_each(|offset| mailbox.offer_live_message(&delivery(offset, None)));
    let taken = |count: usize| {
        let next = || mailbox.pop_next(|_| true).map(|waiting| waiting.delivery.offset);
        std::iter::from_fn(next).take(count).collect::<Vec<_>>()
    };
    assert_eq!(mailbox.next_catch_up_position(), None, "half of the room must be free");
    assert_eq!(taken(4), [0, 1, 2, 3]);
    let queue = Queue::new("mqtt", "a", 0);
    assert_eq!(mailbox.next_catch_up_position(), Some((queue.clone(), 4)));
    // Not all that was read fits into the mailbox.
    mailbox.enqueue_backlog(&queue, (4..10).map(|offset| delivery(offset, None)), 10, 10);
    assert_eq!(taken(4), [4, 5, 6, 7]);
    assert_eq!(mailbox.next_catch_up_position(), Some((queue.clone(), 8)));
    // The log has more than the shared reader has handed out.
    mailbox.enqueue_backlog(&queue, (8..12).map(|offset| delivery(offset, None)), 12, 10);
    assert_eq!((taken(4), mailbox.next_catch_up_position()), (vec![8, 9, 10, 11], None));
    (10..14).for_each(|offset| mailbox.offer_live_message(&delivery(offset, None)));
    assert_eq!(taken(4), [12, 13]);
}

#[test]
fn a_client_that_lags_too_long_loses_only_its_qos_0_messages() {
    for (qos, dropped) in [(0, 2), (1, 0)] {
        let limits = MailboxLimits { qos0_lag_max_ms: 0, ..mailbox(1).limits };
        let mailbox = Arc::new(ClientMailbox::new(0, "c", Ipv4Addr::LOCALHOST.into(), limits));
        mailbox.subscribe(subscription("a/b", qos, 1)).unwrap();
        (0..3).for_each(|offset| mailbox.offer_live_message(&delivery(offset, None)));
        mailbox.pop_next(|_| true).unwrap();
        let (queue, first) = mailbox.next_catch_up_position().unwrap();
        let read = (first..3).map(|offset| delivery(offset, None));
        assert_eq!(mailbox.enqueue_backlog(&queue, read, 3, 3), dropped);
        assert_eq!(mailbox.pop_next(|_| true).is_some(), qos > 0);
    }
}

#[test]
fn overlapping_subscriptions_give_one_copy_with_the_highest_qos() {
    let mailbox = mailbox(1);
    mailbox.subscribe(subscription("a/+", 0, 1)).unwrap();
    mailbox.subscribe(subscription("a/#", 1, 2)).unwrap();
    let rejection = mailbox.subscribe(subscription("c", 1, 3)).unwrap_err();
    assert!(
        rejection.reason == ReasonCode::QuotaExceeded && rejection.text.contains('2'),
        "{rejection}"
    );
    mailbox.offer_live_message(&delivery(0, None));
    let waiting = mailbox.pop_next(|_| true).unwrap();
    assert_eq!((waiting.qos, waiting.subscription_ids), (1, vec![1, 2]));
    assert!(mailbox.pop_next(|_| true).is_none());
    // QoS 0 messages are left in the log, too.
    assert!(mailbox.unsubscribe("a/#") && !mailbox.unsubscribe("a/#"));
    (1..4).for_each(|offset| mailbox.offer_live_message(&delivery(offset, None)));
    mailbox.pop_next(|_| true).unwrap();
    let (queue, offset) = mailbox.next_catch_up_position().unwrap();
    assert_eq!(mailbox.enqueue_backlog(&queue, [delivery(offset, None)], 4, 4), 0);
    assert_eq!(mailbox.pop_next(|_| true).unwrap().delivery.offset, 2);
    // A client may leave out its own messages.
    mailbox.subscribe(MqttSubscription { no_local: true, ..subscription("a/+", 1, 1) }).unwrap();
    mailbox.offer_live_message(&delivery(4, Some("c")));
    assert!(mailbox.pop_next(|_| true).is_none());
    mailbox.offer_live_message(&delivery(5, Some("d")));
    assert!(mailbox.pop_next(|_| true).is_some());
}

#[test]
fn a_resumed_session_redelivers_unacknowledged_messages() {
    let queue = Queue::new("mqtt", "a", 0);
    let shared = |next| HashMap::from([(queue.clone(), next)]);
    let cursor = |next, owed: &[u64]| {
        let cursor =
            QueueCursor { next, owed: owed.iter().copied().collect(), ..QueueCursor::default() };
        QueueCursors::from([(queue.to_string(), cursor)])
    };
    let first = mailbox(9);
    first.resume(&QueueCursors::new(), false);
    first.subscribe(subscription("a/b", 1, 1)).unwrap();
    (10..16).for_each(|offset| first.offer_live_message(&delivery(offset, None)));
    let mut sent: Vec<_> = (0..4).map(|_| first.pop_next(|_| true).unwrap()).collect();
    // The client acknowledges the first and the third of four. Two more wait.
    super::shared::confirm_delivery(sent.remove(2).ack_handle);
    super::shared::confirm_delivery(sent.remove(0).ack_handle);
    let left = first.cursors("mqtt", &shared(16));
    assert_eq!(left, cursor(14, &[11, 13]));
    // The next connection reads them from the log, and then what came meanwhile.
    let second = mailbox(40);
    second.resume(&left, false);
    second.subscribe(subscription("a/b", 1, 1)).unwrap();
    second.join_shared_reader(&shared(20));
    // Nothing is lost if it ends at once.
    assert_eq!(second.cursors("mqtt", &shared(20)), left);
    second.offer_live_message(&delivery(20, None));
    assert_eq!(second.next_catch_up_position(), Some((queue.clone(), 11)));
    let mut read: Vec<_> = (11..20).map(|offset| delivery(offset, None)).collect();
    // QoS 0 messages are not kept for an offline client.
    read[7] = {
        let mut message = Arc::into_inner(delivery(18, None)).unwrap();
        message.qos = 0;
        Arc::new(message)
    };
    second.enqueue_backlog(&queue, read, 20, 21);
    assert_eq!(second.next_catch_up_position(), Some((queue.clone(), 20)));
    second.enqueue_backlog(&queue, [delivery(20, None)], 21, 21);
    let next = || second.pop_next(|_| true).map(|one| (one.delivery.offset, one.is_duplicate));
    let received: Vec<_> = std::iter::from_fn(next).collect();
    let expected = [11, 13, 14, 15, 16, 17, 19, 20].map(|offset| (offset, offset < 14));
    assert_eq!(received, expected);
    assert_eq!(second.cursors("mqtt", &shared(21)), cursor(21, &[11, 13, 14, 15, 16, 17, 19, 20]));
    // A gateway died, and what it sent is not known.
    let third = mailbox(9);
    third.resume(&cursor(20, &[]), true);
    third.subscribe(subscription("a/b", 1, 1)).unwrap();
    third.join_shared_reader(&shared(21));
    third.enqueue_backlog(&queue, [delivery(20, None)], 21, 21);
    third.offer_live_message(&delivery(21, None));
    let received = [third.pop_next(|_| true).unwrap(), third.pop_next(|_| true).unwrap()];
    assert_eq!(received.map(|one| one.is_duplicate), [true, false]);
}

#[test]
fn a_client_gets_no_retained_message_after_a_newer_one() {
    let mailbox = mailbox(9);
    let retained = |offset| {
        let mut delivery = Arc::into_inner(delivery(offset, None)).unwrap();
        delivery.retain = true;
        Arc::new(delivery)
    };
    let wanted = subscription("a/b", 1, 1);
    mailbox.subscribe(wanted.clone()).unwrap();
    let done = || AckHandle::Feeder(tokio::sync::oneshot::channel().0);
    let push = |offset| mailbox.push_retained(&wanted, retained(offset), done());
    let taken =
        || mailbox.pop_next(|_| true).map(|waiting| (waiting.delivery.offset, waiting.retain));
    mailbox.begin_retained_replay();
    push(0);
    // A message without the retain flag does not supersede the retained one.
    mailbox.offer_live_message(&delivery(1, None));
    push(0);
    mailbox.offer_live_message(&retained(2));
    push(0);
    let expected = [(0, true), (1, false), (0, true), (2, false)].map(Some);
    assert_eq!([taken(), taken(), taken(), taken()], expected);
    assert_eq!(taken(), None);
    // The next subscription gets the retained message again, and may set Retain As Published.
    mailbox.end_retained_replay();
    mailbox.subscribe(MqttSubscription { as_published: true, ..wanted.clone() }).unwrap();
    push(2);
    mailbox.offer_live_message(&retained(3));
    assert_eq!([taken(), taken()], [(2, true), (3, true)].map(Some));
}

//! A client of each of the gateway's protocols, with TLS: `shop` sends and `billing` receives.

use super::host::VirtualHost;
use super::pages::ManualSection;
use ringmq_test_kit::certificates::TestCertificates;
use ringmq_test_kit::{eventually, eventually_ok};
use ringmq_tests::amqp::{ACCEPTED, AmqpValue, RawAmqpClient};
use ringmq_tests::grpc::{GrpcTestClient, ProtoMessage};
use ringmq_tests::mqtt::{MqttTestClient, Version};
use ringmq_tests::remoting::{RemotingTestClient, decode_messages};
use ringmq_tests::signatures::{AccessKeyPair, call_signed, grpc_headers, send_signed_body};
use ringmq_tests::tunnel::TlsTunnel;
use std::net::{IpAddr, SocketAddr};

const GRPC_OK: u64 = 20_000;

pub(super) struct ProtocolClients<'a> {
    pub(super) workstation: &'a VirtualHost,
    /// The section of the manual that has the ports.
    pub(super) manual: &'a ManualSection,
    /// The host name in the gateway's certificate, and its address.
    pub(super) gateway_name_and_ip: (&'a str, IpAddr),
    /// The access keys of `shop` and `billing`.
    pub(super) keys: &'a [AccessKeyPair; 2],
}

impl ProtocolClients<'_> {
    /// Each protocol sends one message, and receives it. Returns the bodies that went to `orders`,
    /// and the one that went to `mqtt`.
    pub(super) fn send_and_receive(&self, round: &str) -> ([String; 3], String) {
        let [remoting, grpc, amqp, mqtt] =
            ["remoting", "grpc", "amqp", "mqtt"].map(|protocol| format!("{protocol} {round}"));
        self.remoting_round_trip(&remoting);
        self.grpc_round_trip(&grpc);
        self.amqp_round_trip(&amqp);
        self.mqtt_round_trip(&mqtt);
        ([remoting, grpc, amqp], mqtt)
    }

    fn tunnel_to(&self, address: SocketAddr) -> TlsTunnel {
        let trusted = TestCertificates::from_directory(&self.workstation.home.join("tls"));
        TlsTunnel::open(
            address,
            trusted.connector(None).with_server_name(self.gateway_name_and_ip.0).unwrap(),
        )
    }

    fn tunnel(&self, protocol: &str) -> TlsTunnel {
        self.tunnel_to((self.gateway_name_and_ip.1, self.manual.port(protocol)).into())
    }

    fn remoting_round_trip(&self, body: &str) {
        let [shop, billing] = self.keys;
        let namesrv = self.tunnel("RocketMQ remoting");
        let mut namesrv = RemotingTestClient::connect(namesrv.address);
        let mut broker = None;
        eventually_ok("the gateway has a route", || {
            let route = call_signed(&mut namesrv, shop, 105, &[("topic", "orders")], b"");
            (route.code == 0).then_some(()).ok_or_else(|| format!("{route:?}"))?;
            broker = route.json()["brokerDatas"][0]["brokerAddrs"]["0"].as_str().map(String::from);
            broker.as_ref().map(drop).ok_or_else(|| format!("no master in {}", route.json()))
        });
        let tunnel = self.tunnel_to(broker.unwrap().parse().unwrap());
        let mut broker = RemotingTestClient::connect(tunnel.address);
        let mut offset = String::new();
        // RocketMQ's clients retry too.
        eventually_ok("remoting sends", || {
            let sent = send_signed_body(&mut broker, shop, "orders", body.as_bytes());
            (sent.code == 0).then_some(()).ok_or_else(|| format!("{sent:?}"))?;
            offset = sent.numeric_field("queueOffset").to_string();
            Ok(())
        });
        let pull = [
            ("consumerGroup", "billing"),
            ("topic", "orders"),
            ("queueId", "0"),
            ("queueOffset", &offset),
            ("maxMsgNums", "1"),
            ("sysFlag", "4"),
            ("subscription", "*"),
        ];
        let mut broker = RemotingTestClient::connect(tunnel.address);
        eventually_ok("remoting receives", || {
            let pulled = call_signed(&mut broker, billing, 11, &pull, b"");
            (pulled.code == 0).then_some(()).ok_or_else(|| format!("{pulled:?}"))?;
            assert_eq!(decode_messages(&pulled.body)[0].body, body.as_bytes());
            Ok(())
        });
    }

    fn grpc_round_trip(&self, body: &str) {
        let tunnel = self.tunnel("RocketMQ gRPC");
        let [mut shop, mut billing] = [(0, "shop"), (1, "billing")].map(|(at, id)| {
            let mut client = GrpcTestClient::try_connect(tunnel.address, id).unwrap();
            client.headers = grpc_headers(&self.keys[at]);
            client
        });
        let is_ok = |response: &ProtoMessage| match response.nested_at(1) {
            status if status.number_at(1) == GRPC_OK => Ok(()),
            status => Err(status.text_at(2)),
        };
        let system = ProtoMessage::new().with_bytes(3, "id").with_varint(6, 1);
        let message = ProtoMessage::new()
            .with_resource(1, "orders")
            .with_nested(3, &system)
            .with_bytes(4, body);
        let send = ProtoMessage::new().with_nested(1, &message);
        eventually_ok("gRPC sends", || is_ok(&shop.call_unary("SendMessage", &send)));
        let receive = ProtoMessage::new()
            .with_resource(1, "billing")
            .with_nested(2, &ProtoMessage::new().with_resource(1, "orders"));
        let [invisible, poll] = [30, 1].map(|seconds| ProtoMessage::new().with_varint(1, seconds));
        let receive = receive.with_varint(4, 1).with_nested(5, &invisible).with_nested(7, &poll);
        eventually_ok("gRPC receives", || {
            let response = billing.call("ReceiveMessage", &receive)?;
            is_ok(&response[0])?;
            let message = response[1].nested_at(2);
            let receipt = ProtoMessage::new().with_bytes(2, message.nested_at(3).text_at(12));
            let ack = ProtoMessage::new()
                .with_resource(1, "billing")
                .with_resource(2, "orders")
                .with_nested(3, &receipt);
            is_ok(&billing.call_unary("AckMessage", &ack))?;
            (message.text_at(4) == body).then_some(()).ok_or_else(|| message.text_at(4))
        });
        billing.call_unary("NotifyClientTermination", &ProtoMessage::new());
    }

    fn amqp_round_trip(&self, body: &str) {
        let tunnel = self.tunnel("JMS, AMQP 1.0");
        let [mut shop, mut billing] = ["shop", "billing"].map(|user| {
            RawAmqpClient::login(tunnel.address, user, &self.workstation.password(user))
                .expect("a login")
        });
        let link = shop.attach_sender("orders");
        let outcome = shop.send(link, body, &[], None);
        assert!(matches!(outcome, Some(AmqpValue::Described(ACCEPTED, _))), "{outcome:?}");
        billing.attach_receiver("orders::billing", 100);
        eventually("AMQP receives", || {
            let received = billing.receive().unwrap();
            billing.settle(received.delivery_id, ACCEPTED, None);
            received.body == AmqpValue::Text(body.to_owned())
        });
        billing.close();
    }

    fn mqtt_round_trip(&self, body: &str) {
        let tunnel = self.tunnel("MQTT");
        let [mut shop, mut billing] = ["shop", "billing"].map(|user| {
            let mut client = MqttTestClient::open(tunnel.address, Version::V5_0);
            assert_eq!(
                client.handshake_connack_code(user, Some((user, &self.workstation.password(user)))),
                0
            );
            client
        });
        assert_eq!(billing.subscribe("tills/#", 1), 1);
        shop.publish("tills/17", body.as_bytes());
        assert_eq!(billing.next_message().unwrap().body, body.as_bytes());
    }
}

//! A client of each of the gateway's protocols, with TLS: `shop` sends and `billing` receives.

use super::host::Host;
use super::pages::Section;
use ringmq_tests::amqp::{ACCEPTED, Amqp, Value};
use ringmq_tests::certificates::Certificates;
use ringmq_tests::grpc::{Fields, Grpc};
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::{Remoting, stored};
use ringmq_tests::signatures::{Key, grpc_headers, send_body, signed};
use ringmq_tests::tunnel::Tunnel;
use ringmq_tests::wait::{eventually, eventually_ok};
use std::net::{IpAddr, SocketAddr};

const GRPC_OK: u64 = 20_000;

pub(super) struct Clients<'a> {
    pub(super) workstation: &'a Host,
    /// The section of the manual that has the ports.
    pub(super) manual: &'a Section,
    /// The name in its certificate, and its address.
    pub(super) gateway: (&'a str, IpAddr),
    /// The access keys of `shop` and `billing`.
    pub(super) keys: &'a [Key; 2],
}

impl Clients<'_> {
    /// Each protocol sends one message, and receives it. Returns the bodies that went to `orders`,
    /// and the one that went to `mqtt`.
    pub(super) fn send_and_receive(&self, round: &str) -> ([String; 3], String) {
        let [remoting, grpc, amqp, mqtt] =
            ["remoting", "grpc", "amqp", "mqtt"].map(|protocol| format!("{protocol} {round}"));
        self.remoting(&remoting);
        self.grpc(&grpc);
        self.amqp(&amqp);
        self.mqtt(&mqtt);
        ([remoting, grpc, amqp], mqtt)
    }

    fn tunnel_to(&self, address: SocketAddr) -> Tunnel {
        let trusted = Certificates::at(&self.workstation.home.join("tls"));
        Tunnel::to(address, trusted.connector(None).named(self.gateway.0).unwrap())
    }

    fn tunnel(&self, clients: &str) -> Tunnel {
        self.tunnel_to((self.gateway.1, self.manual.port(clients)).into())
    }

    fn remoting(&self, body: &str) {
        let ([shop, billing], names) = (self.keys, self.tunnel("RocketMQ remoting"));
        let (mut names, mut broker) = (Remoting::connect(names.address), None);
        eventually_ok("the gateway has a route", || {
            let route = signed(&mut names, shop, 105, &[("topic", "orders")], b"");
            (route.code == 0).then_some(()).ok_or_else(|| format!("{route:?}"))?;
            broker = route.json()["brokerDatas"][0]["brokerAddrs"]["0"].as_str().map(String::from);
            broker.as_ref().map(drop).ok_or_else(|| format!("no master in {}", route.json()))
        });
        let tunnel = self.tunnel_to(broker.unwrap().parse().unwrap());
        let (mut broker, mut offset) = (Remoting::connect(tunnel.address), String::new());
        // RocketMQ's clients retry too.
        eventually_ok("remoting sends", || {
            let sent = send_body(&mut broker, shop, "orders", body.as_bytes());
            (sent.code == 0).then_some(()).ok_or_else(|| format!("{sent:?}"))?;
            offset = sent.number("queueOffset").to_string();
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
        let mut broker = Remoting::connect(tunnel.address);
        eventually_ok("remoting receives", || {
            let pulled = signed(&mut broker, billing, 11, &pull, b"");
            (pulled.code == 0).then_some(()).ok_or_else(|| format!("{pulled:?}"))?;
            assert_eq!(stored(&pulled.body)[0].body, body.as_bytes());
            Ok(())
        });
    }

    fn grpc(&self, body: &str) {
        let tunnel = self.tunnel("RocketMQ gRPC");
        let [mut shop, mut billing] = [(0, "shop"), (1, "billing")].map(|(at, id)| {
            let mut client = Grpc::try_connect(tunnel.address, id).unwrap();
            client.headers = grpc_headers(&self.keys[at]);
            client
        });
        let is_ok = |response: &Fields| match response.get_part(1) {
            status if status.get_number(1) == GRPC_OK => Ok(()),
            status => Err(status.get_text(2)),
        };
        let system = Fields::new().text(3, "id").number(6, 1);
        let message = Fields::new().name(1, "orders").part(3, &system).text(4, body);
        let send = Fields::new().part(1, &message);
        eventually_ok("gRPC sends", || is_ok(&shop.ask("SendMessage", &send)));
        let receive = Fields::new().name(1, "billing").part(2, &Fields::new().name(1, "orders"));
        let [invisible, poll] = [30, 1].map(|seconds| Fields::new().number(1, seconds));
        let receive = receive.number(4, 1).part(5, &invisible).part(7, &poll);
        eventually_ok("gRPC receives", || {
            let response = billing.call("ReceiveMessage", &receive)?;
            is_ok(&response[0])?;
            let message = response[1].get_part(2);
            let receipt = Fields::new().text(2, message.get_part(3).get_text(12));
            let ack = Fields::new().name(1, "billing").name(2, "orders").part(3, &receipt);
            is_ok(&billing.ask("AckMessage", &ack))?;
            (message.get_text(4) == body).then_some(()).ok_or_else(|| message.get_text(4))
        });
        billing.ask("NotifyClientTermination", &Fields::new());
    }

    fn amqp(&self, body: &str) {
        let tunnel = self.tunnel("JMS, AMQP 1.0");
        let [mut shop, mut billing] = ["shop", "billing"].map(|user| {
            Amqp::login(tunnel.address, user, &self.workstation.password(user)).expect("a login")
        });
        let link = shop.producer("orders");
        let outcome = shop.send(link, body, &[], None);
        assert!(matches!(outcome, Some(Value::Of(ACCEPTED, _))), "{outcome:?}");
        billing.consumer("orders::billing", 100);
        eventually("AMQP receives", || {
            let received = billing.receive().unwrap();
            billing.settle(received.delivery, ACCEPTED, None);
            received.body == Value::Text(body.to_owned())
        });
        billing.close();
    }

    fn mqtt(&self, body: &str) {
        let tunnel = self.tunnel("MQTT");
        let [mut shop, mut billing] = ["shop", "billing"].map(|user| {
            let mut client = Mqtt::open(tunnel.address, Version::V5_0);
            assert_eq!(client.greet(user, Some((user, &self.workstation.password(user)))), 0);
            client
        });
        assert_eq!(billing.subscribe("tills/#", 1), 1);
        shop.publish("tills/17", body.as_bytes());
        assert_eq!(billing.arrived().unwrap().body, body.as_bytes());
    }
}

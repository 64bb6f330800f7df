//! Connections to a gateway and requests that the tests of several protocols share.

use crate::access::teams::{TEAMS, log_in, start_team_cluster};
use ringmq::access::AccessKey;
use ringmq::{Client, Message, Record};
use ringmq_test_kit::messages::{read_topic, send_each, wait_for_topic};
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, ServerProcess};
use ringmq_tests::amqp::RawAmqpClient;
use ringmq_tests::grpc::GrpcTestClient;
use ringmq_tests::mqtt::packet::Packet;
use ringmq_tests::mqtt::{MqttTestClient, Version};
use ringmq_tests::remoting::RemotingTestClient;
use ringmq_tests::signatures::AccessKeyPair;
use std::net::SocketAddr;

pub(super) const MQTT_VERSIONS: [Version; 2] = [Version::V3_1_1, Version::V5_0];

/// Sends with RingMQ's own client, and waits for each acknowledgement before the next send.
pub(super) fn produce(cluster: &Cluster, messages: impl IntoIterator<Item = Message>) {
    let messages = Vec::from_iter(messages);
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        send_each(&producer, messages).await;
    });
}

/// All messages of a topic, queue by queue, as soon as it has a route.
pub(super) fn stored_records(cluster: &Cluster, topic: &str) -> Vec<Record> {
    cluster.run(async |client| {
        wait_for_topic(&client, topic).await;
        read_topic(&client, topic).await.into_values().flatten().collect()
    })
}

/// The access key that [`create_access_key`] gives a user.
pub(super) fn access_key(user: &str) -> AccessKeyPair {
    (format!("key-of-{user}"), password(user))
}

pub(super) async fn create_access_key(root: &Client, user: &str) {
    let (key, secret) = access_key(user);
    root.admin().create_access_key(user, &AccessKey::new(key, secret)).await.unwrap();
}

/// [`start_team_cluster`], with an [`access_key`] for each team.
pub(super) fn start_teams_with_keys(brokers: &[&str]) -> Cluster {
    let cluster = start_team_cluster(brokers);
    let root = cluster.block_on(log_in(&cluster, "root"));
    TEAMS.iter().for_each(|team| cluster.block_on(create_access_key(&root, team)));
    cluster
}

pub(super) fn connect_grpc(gateway: &ServerProcess, client: &'static str) -> GrpcTestClient {
    GrpcTestClient::connect(&gateway.ready_line_value("grpc"), client)
}

pub(super) fn connect_amqp(gateway: &ServerProcess, client: &str) -> RawAmqpClient {
    RawAmqpClient::connect(gateway.address_of("amqp"), client)
}

/// Connects to the gateway's port for the first broker of a topic.
pub(super) fn connect_remoting(gateway: &ServerProcess, topic: &str) -> RemotingTestClient {
    RemotingTestClient::connect(gateway.address()).connect_to_broker(topic)
}

/// The fields of a remoting send to queue 0 of a topic.
pub(super) fn remoting_send_fields(topic: &str) -> [(&str, &str); 6] {
    [("a", "p"), ("b", topic), ("e", "0"), ("f", "0"), ("g", "1"), ("h", "0")]
}

pub(super) fn mqtt_address(gateway: &ServerProcess) -> SocketAddr {
    gateway.address_of("mqtt")
}

/// Connects with MQTT 5 and a clean session.
pub(super) fn connect_mqtt(gateway: &ServerProcess, client: &str) -> MqttTestClient {
    MqttTestClient::connect(mqtt_address(gateway), Version::V5_0, client)
}

/// Opens a connection for MQTT 5, and sends no CONNECT.
pub(super) fn open_mqtt(gateway: &ServerProcess) -> MqttTestClient {
    MqttTestClient::open(mqtt_address(gateway), Version::V5_0)
}

/// Sends a CONNECT with these credentials. Returns the CONNACK's reason code, and the connection.
pub(super) fn mqtt_login(
    gateway: &ServerProcess,
    client: &str,
    user: &str,
    password: &str,
) -> (u8, MqttTestClient) {
    let mut mqtt = open_mqtt(gateway);
    (mqtt.handshake_connack_code(client, Some((user, password))), mqtt)
}

/// Like [`connect_mqtt`], as this user.
#[track_caller]
pub(super) fn connect_mqtt_as(gateway: &ServerProcess, user: &str, client: &str) -> MqttTestClient {
    let (code, mqtt) = mqtt_login(gateway, client, user, &password(user));
    assert_eq!(code, 0, "{user}");
    mqtt
}

/// The reason code of the next packet, which must be a DISCONNECT.
pub(super) fn disconnect_reason(mut mqtt: MqttTestClient) -> u8 {
    let Some(Packet::V5_0Disconnect(disconnect)) = mqtt.read() else { panic!("a DISCONNECT") };
    disconnect.reason_code().unwrap() as u8
}

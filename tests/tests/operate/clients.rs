//! The list of connected clients, as an operator sees it.

use ringmq::{Admin, Client, ClientInfo, ConnectedClient, ConsumeFrom, Filter, Message, TopicSpec};
use ringmq_schema::frame::ANY_SHARD;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, until, until_ok};
use ringmq_tests::wire::WireClient;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Polls the cluster's client list until it satisfies `condition`, and returns it.
async fn wait_for_clients(
    admin: &Admin,
    description: &str,
    condition: impl Fn(&[ConnectedClient]) -> bool,
) -> Vec<ConnectedClient> {
    until_ok(description, async || {
        let clients = admin.clients().await.unwrap();
        if condition(&clients) { Ok(clients) } else { Err(format!("{clients:#?}")) }
    })
    .await
}

fn clients_named<'a>(clients: &'a [ConnectedClient], name: &str) -> Vec<&'a ConnectedClient> {
    clients.iter().filter(|client| client.name == name).collect()
}

async fn connect_as(cluster: &Cluster, name: &str) -> Client {
    cluster.client_builder().name(name).connect().await.unwrap()
}

#[test]
fn each_client_is_listed_once_with_all_its_groups_and_subscriptions() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        let admin = client.admin();
        assert_eq!(admin.clients().await.unwrap(), [], "who only asks is not shown");
        admin.create_topic(TopicSpec::new("orders").queues(4)).await.unwrap();

        let shop = connect_as(&cluster, "shop").await;
        let producer = shop.producer("orders-service").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "a book")).await.unwrap();
        let billing = shop.push_consumer("billing").subscribe("orders", Filter::tag("paid"));
        let billing = billing.listen(async |_| Ok::<(), Infallible>(())).await.unwrap();
        let is_complete = |clients: &[ConnectedClient]| {
            let shop = clients_named(clients, "shop");
            shop.iter().any(|client| {
                let queues = client.memberships.iter().map(|member| member.queues.len());
                client.language.is_some() && client.consumes("orders") && queues.sum::<usize>() >= 4
            })
        };
        let clients = wait_for_clients(&admin, "it does several things", is_complete).await;
        // The client is listed once, although it has connections to several shards.
        let [found] = clients_named(&clients, "shop")[..] else { panic!("{clients:#?}") };
        assert!(found.addresses.len() > 1 && found.brokers.contains("broker-a"), "{found:#?}");
        assert!(found.addresses.iter().all(|address| address.ip().is_loopback()));
        assert_eq!(found.language.as_deref(), Some("rust"));
        assert!(found.id.as_ref().unwrap().starts_with("shop@") && found.version.is_some());
        assert!(found.belongs_to("orders-service") && found.belongs_to("billing"));
        let [subscription] = &found.subscriptions.iter().collect::<Vec<_>>()[..] else {
            panic!("{found:#?}")
        };
        assert_eq!((&*subscription.topic, &*subscription.filter), ("orders", "paid"));
        assert_eq!(found.memberships[0].group, "billing");
        assert_eq!(admin.clients_of("broker-a").await.unwrap().len(), clients.len());
        admin.clients_of("nobody").await.unwrap_err();

        billing.close(WAIT_TIMEOUT).await.unwrap();
        let has_consumer =
            |clients: &[ConnectedClient]| clients.iter().any(|c| c.consumes("orders"));
        wait_for_clients(&admin, "it still consumes", |clients| !has_consumer(clients)).await;
        drop(producer);
        shop.shutdown(WAIT_TIMEOUT).await.unwrap();
        wait_for_clients(&admin, "it is still connected", <[_]>::is_empty).await;
    });
    eventually("leaving is counted", || {
        cluster.first_broker().metric("ringmq_group_members_left_total") >= 1.0
    });
    cluster.shut_down();
}

#[test]
fn clients_behind_a_gateway_and_unregistered_older_clients_are_listed() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        let admin = client.admin();
        let gateway = connect_as(&cluster, "gateway").await;
        // The gateway registers its clients over its existing connections.
        gateway.admin().groups("").await.unwrap();
        let info = |number: u32| {
            ClientInfo::new(format!("meter-{number:04}")).language("mqtt").version("5")
        };
        let mut meters: Vec<_> =
            (0..2_500).map(|number| gateway.register(info(number)).unwrap()).collect();
        let is_meter = |client: &&ConnectedClient| client.language.as_deref() == Some("mqtt");
        let count = |clients: &[ConnectedClient]| clients.iter().filter(is_meter).count();
        let clients = wait_for_clients(&admin, "not all are there", |c| count(c) == 2_500).await;
        let id = clients_named(&clients, "gateway")[0].id.clone();
        assert!(clients.iter().filter(is_meter).all(|meter| meter.through == id));

        let updated = info(7).subscribe("", "prices", &Filter::all());
        meters.push(gateway.register(updated).unwrap());
        drop((meters.remove(7), meters.remove(0)));
        let clients = wait_for_clients(&admin, "one changed, one left", |clients| {
            count(clients) == 2_499 && clients.iter().any(|client| client.consumes("prices"))
        });
        let clients = clients.await;
        let seventh = clients.iter().find(|client| client.consumes("prices")).unwrap();
        assert_eq!(seventh.id, Some("meter-0007".to_owned()));
        gateway.register(ClientInfo::new("")).unwrap_err();
        gateway.shutdown(WAIT_TIMEOUT).await.unwrap();
        wait_for_clients(&admin, "they are still there", |clients| count(clients) == 0).await;
    });
    let old = WireClient::connect(cluster.first_broker().address(), ANY_SHARD).unwrap();
    cluster.run(async |client| {
        let old = |clients: &[ConnectedClient]| clients_named(clients, "ringmq-tests").len() == 1;
        let clients = wait_for_clients(&client.admin(), "the older one is missing", old).await;
        let found = clients_named(&clients, "ringmq-tests")[0];
        assert!(found.id.is_none() && found.addresses.len() == 1, "{found:#?}");
    });
    drop(old);
    cluster.shut_down();
}

#[test]
fn clients_register_again_after_a_restart_of_the_broker() {
    let cluster = Cluster::single().start();
    cluster.create_topic(TopicSpec::new("orders"));
    let (shop, consumer) = cluster.block_on(async {
        let shop = connect_as(&cluster, "shop").await;
        let consumer = shop.simple_consumer("billing").subscribe("orders", Filter::all());
        (shop.clone(), consumer.build().await.unwrap())
    });
    for _ in 0..2 {
        // Polling for messages makes the consumer reconnect.
        let _ = cluster.block_on(consumer.receive(1, Duration::ZERO));
        cluster.run(async |client| {
            let is_registered = |c: &ConnectedClient| c.name == "shop" && c.belongs_to("billing");
            until("it is registered", async || {
                let _ = consumer.receive(1, Duration::from_millis(100)).await;
                client.admin().clients().await.unwrap().iter().any(is_registered)
            })
            .await;
        });
        cluster.first_broker().kill_and_restart();
    }
    cluster.block_on(shop.shutdown(WAIT_TIMEOUT)).unwrap();
    cluster.shut_down();
}

#[test]
fn the_message_on_which_a_listener_is_stuck_is_reported() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let producer = client.producer("shop").build().await.unwrap();
        for body in ["fine", "stuck", "fine"] {
            let _ = producer.send(Message::new("orders", body)).await.unwrap();
        }
        let release = Arc::new(Notify::new());
        let waiting = Arc::clone(&release);
        let consumer = client.push_consumer("billing").from(ConsumeFrom::First);
        let consumer = consumer.subscribe("orders", Filter::all()).listen(move |record| {
            let waiting = Arc::clone(&waiting);
            async move {
                if record.body() == b"stuck" {
                    waiting.notified().await;
                }
                Ok::<(), Infallible>(())
            }
        });
        let consumer = consumer.await.unwrap();
        let longest = async || {
            let group = admin.describe_group("billing").await.unwrap();
            group.members.into_iter().find_map(|member| member.longest_running)
        };
        let running =
            until_ok("a listener runs", async || longest().await.ok_or("nobody says so")).await;
        assert_eq!((&*running.queue.topic, running.offset), ("orders", 1));
        release.notify_one();
        until("it has ended", async || longest().await.is_none()).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}

//! Who is connected to what, as an operator sees it.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Admin, Client, ClientInfo, ConnectedClient, ConsumeFrom, Filter, Message, TopicSpec};
use ringmq_schema::frame::ANY_SHARD;
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, until, until_ok};
use ringmq_tests::wire::Wire;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Waits until what the cluster says of its clients is as it should be.
async fn clients_when(
    admin: &Admin,
    what: &str,
    holds: impl Fn(&[ConnectedClient]) -> bool,
) -> Vec<ConnectedClient> {
    until_ok(what, async || {
        let clients = admin.clients().await.unwrap();
        if holds(&clients) { Ok(clients) } else { Err(format!("{clients:#?}")) }
    })
    .await
}

fn named<'a>(clients: &'a [ConnectedClient], name: &str) -> Vec<&'a ConnectedClient> {
    clients.iter().filter(|client| client.name == name).collect()
}

async fn connect(site: &Site, name: &str) -> Client {
    Client::builder(site.namesrv()).name(name).connect().await.unwrap()
}

#[test]
fn each_client_is_shown_once_with_all_that_it_does() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        let admin = client.admin();
        assert_eq!(admin.clients().await.unwrap(), [], "who only asks is not shown");
        admin.create_topic(TopicSpec::new("orders").queues(4)).await.unwrap();

        let shop = connect(&site, "shop").await;
        let producer = shop.producer("orders-service").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "a book")).await.unwrap();
        let billing = shop.push_consumer("billing").subscribe("orders", Filter::tag("paid"));
        let billing = billing.listen(async |_| Ok::<(), Infallible>(())).await.unwrap();
        let does_all = |clients: &[ConnectedClient]| {
            let shop = named(clients, "shop");
            shop.iter().any(|client| {
                let queues = client.memberships.iter().map(|member| member.queues.len());
                client.language.is_some() && client.consumes("orders") && queues.sum::<usize>() >= 4
            })
        };
        let clients = clients_when(&admin, "it does several things", does_all).await;
        // It has several connections, to several shards.
        let [found] = named(&clients, "shop")[..] else { panic!("{clients:#?}") };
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

        billing.close(PATIENCE).await.unwrap();
        let reads = |clients: &[ConnectedClient]| clients.iter().any(|c| c.consumes("orders"));
        clients_when(&admin, "it still consumes", |clients| !reads(clients)).await;
        drop(producer);
        shop.shutdown(PATIENCE).await.unwrap();
        clients_when(&admin, "it is still connected", <[_]>::is_empty).await;
    });
    eventually("leaving is counted", || {
        site.broker().metric("ringmq_group_members_left_total") >= 1.0
    });
    site.end();
}

#[test]
fn a_gateway_stands_for_its_clients_and_older_ones_are_shown_too() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        let admin = client.admin();
        let gateway = connect(&site, "gateway").await;
        // Its clients use the connections that it has anyway.
        gateway.admin().groups("").await.unwrap();
        let info = |number: u32| {
            ClientInfo::new(format!("meter-{number:04}")).language("mqtt").version("5")
        };
        let mut meters: Vec<_> =
            (0..2_500).map(|number| gateway.register(info(number)).unwrap()).collect();
        let is_meter = |client: &&ConnectedClient| client.language.as_deref() == Some("mqtt");
        let count = |clients: &[ConnectedClient]| clients.iter().filter(is_meter).count();
        let clients = clients_when(&admin, "not all are there", |c| count(c) == 2_500).await;
        let id = named(&clients, "gateway")[0].id.clone();
        assert!(clients.iter().filter(is_meter).all(|meter| meter.through == id));

        let again = info(7).subscribe("", "prices", &Filter::all());
        meters.push(gateway.register(again).unwrap());
        drop((meters.remove(7), meters.remove(0)));
        let clients = clients_when(&admin, "one changed, one left", |clients| {
            count(clients) == 2_499 && clients.iter().any(|client| client.consumes("prices"))
        });
        let clients = clients.await;
        let seventh = clients.iter().find(|client| client.consumes("prices")).unwrap();
        assert_eq!(seventh.id, Some("meter-0007".to_owned()));
        gateway.register(ClientInfo::new("")).unwrap_err();
        gateway.shutdown(PATIENCE).await.unwrap();
        clients_when(&admin, "they are still there", |clients| count(clients) == 0).await;
    });
    let old = Wire::connect(site.broker().address(), ANY_SHARD).unwrap();
    site.run(async |client| {
        let old = |clients: &[ConnectedClient]| named(clients, "ringmq-tests").len() == 1;
        let clients = clients_when(&client.admin(), "the older one is missing", old).await;
        let found = named(&clients, "ringmq-tests")[0];
        assert!(found.id.is_none() && found.addresses.len() == 1, "{found:#?}");
    });
    drop(old);
    site.end();
}

#[test]
fn clients_register_again_after_a_restart_of_the_broker() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::new(folder.path(), &[]);
    let runtime = Runtime::new();
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders")).await.unwrap();
    });
    let (shop, consumer) = runtime.block_on(async {
        let shop = connect(&site, "shop").await;
        let consumer = shop.simple_consumer("billing").subscribe("orders", Filter::all());
        (shop.clone(), consumer.build().await.unwrap())
    });
    for _ in 0..2 {
        runtime.block_on(async {
            // A consumer that waits for messages connects again.
            let _ = consumer.receive(1, Duration::ZERO).await;
        });
        site.run(async |client| {
            let is_back = |c: &ConnectedClient| c.name == "shop" && c.belongs_to("billing");
            let begun = Instant::now();
            while !client.admin().clients().await.unwrap().iter().any(is_back) {
                assert!(begun.elapsed() < PATIENCE, "it is not registered");
                let _ = consumer.receive(1, Duration::from_millis(100)).await;
            }
        });
        site = site.kill_and_restart();
    }
    runtime.block_on(shop.shutdown(PATIENCE)).unwrap();
    site.end();
}

#[test]
fn the_message_on_which_a_listener_is_stuck_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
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
        consumer.close(PATIENCE).await.unwrap();
    });
    site.end();
}

//! From two sites to a lost site under traffic, and back.
//!
//! `TEST_SCALE=20` loses 20 sites.
#![cfg(target_os = "linux")]

use ringmq::{Client, ConsumeFrom, Filter, Flush, Message, Queue, Record, TopicSpec};
use ringmq_test_kit::messages::body_number;
use ringmq_test_kit::numbered::check_none_lost;
use ringmq_test_kit::{
    Cluster, ClusterBuilder, TestServer, WAIT_TIMEOUT, eventually, eventually_ok, kill_together,
    until_ok,
};
use ringmq_test_support::extent::scaled;
use ringmq_test_support::safety::{ExcuseCounts, SafetyException};
use ringmq_tests::print_uncaptured;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::task::JoinHandle;

/// A replica set of two, and a single broker.
const SETS: [&str; 2] = ["a", "b"];
/// An ASYNC message is acknowledged before it is in the log that a learner replicates.
const TOPICS: [(&str, Flush); 2] = [("sync", Flush::Sync), ("async", Flush::Async)];
const GROUP: &str = "billing";
const ROUND_TRIP: Duration = Duration::from_millis(100);
const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// On a busy machine, a stalled server must not count as dead: that may cost messages.
const PATIENCE: &str = "--replica-silence=20s";

/// A send or a commit that a broker had acknowledged by a time.
#[derive(Debug, Clone)]
struct Acknowledgement {
    queue: Queue,
    /// That of the message, or the committed one.
    offset: u64,
    at: SystemTime,
}

/// What the applications were told.
#[derive(Debug, Default)]
struct Journal {
    sends: BTreeMap<u64, Acknowledgement>,
    commits: Vec<Acknowledgement>,
}

/// A producer for each topic, and a consumer that commits. They end when this is dropped.
struct Applications {
    journal: Arc<Mutex<Journal>>,
    tasks: Vec<JoinHandle<()>>,
}

/// For each replica set, the time that `log promote` has printed.
type PrintedTimes = BTreeMap<&'static str, SystemTime>;

impl Applications {
    fn start(site: &Cluster, journal: &Arc<Mutex<Journal>>) -> Applications {
        let (runtime, client) = (site.runtime(), site.client());
        let producer = |(topic, _)| runtime.spawn(produce(client.clone(), topic, journal.clone()));
        let mut tasks = Vec::from(TOPICS.map(producer));
        tasks.push(runtime.spawn(consume(client.clone(), journal.clone())));
        Applications { journal: journal.clone(), tasks }
    }

    /// Waits until each replica set has acknowledged more sends and commits.
    fn wait_for_progress(&self) {
        let since = SystemTime::now();
        let has_enough = |all: &mut dyn Iterator<Item = &Acknowledgement>| {
            let new = Vec::from_iter(all.filter(|it| it.at > since));
            SETS.iter().all(|set| new.iter().filter(|it| &**it.queue.host() == *set).count() >= 10)
        };
        eventually("the applications make progress", || {
            let journal = self.journal.lock().unwrap();
            has_enough(&mut journal.sends.values()) && has_enough(&mut journal.commits.iter())
        });
    }

    fn stop(self, site: &Cluster) {
        for task in self.tasks {
            task.abort();
            assert!(site.block_on(task).unwrap_err().is_cancelled(), "an application has panicked");
        }
    }
}

async fn produce(client: Client, topic: &'static str, journal: Arc<Mutex<Journal>>) {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
    let producer = client.producer(topic).timeout(WAIT_TIMEOUT).build().await.unwrap();
    loop {
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        if let Ok(receipt) = producer.send(Message::new(topic, number.to_string())).await {
            let (queue, at) = (Queue::clone(&receipt.queue), SystemTime::now());
            let sent = Acknowledgement { queue, offset: receipt.offset, at };
            journal.lock().unwrap().sends.insert(number, sent);
        }
        tokio::time::sleep(SEND_INTERVAL).await;
    }
}

async fn consume(client: Client, journal: Arc<Mutex<Journal>>) {
    let builder = client.pull_consumer(GROUP).from(ConsumeFrom::First);
    let builder = TOPICS.iter().fold(builder, |it, (topic, _)| it.subscribe(*topic, Filter::all()));
    let mut consumer = builder.build().await.unwrap();
    loop {
        let Ok(records) = consumer.poll(Duration::from_millis(200)).await else { continue };
        if consumer.commit().await.is_ok() {
            let at = SystemTime::now();
            let commit = |it: &Record| Acknowledgement {
                queue: it.queue().clone(),
                offset: it.offset() + 1,
                at,
            };
            journal.lock().unwrap().commits.extend(records.iter().map(commit));
        }
    }
}

fn site() -> ClusterBuilder {
    let builder = Cluster::builder().name_servers(1).controller();
    let builder = builder.replica_set(SETS[0], 2).broker(SETS[1]).name_server_flags(&[PATIENCE]);
    builder.small_segments().broker_flags(&[PATIENCE, "--busy-poll-us=0", "--ready-memory-bytes=0"])
}

fn start_learners(site: &Cluster) -> [TestServer; 2] {
    SETS.map(|set| {
        let learner = site.learner_behind_proxy(set, &format!("{set}-learner"));
        learner.proxy().delay(ROUND_TRIP);
        learner.started()
    })
}

/// Stops and promotes the learners, and starts a site with their directories.
fn start_next_site(learners: &[TestServer; 2]) -> (Cluster, PrintedTimes) {
    let next = site().build();
    let promote = |(set, learner): (&'static str, &TestServer)| {
        learner.stop();
        let printed = learner.promote();
        std::fs::rename(learner.directory(), next.broker(set).directory()).unwrap();
        (set, printed)
    };
    let printed = SETS.into_iter().zip(learners).map(promote).collect();
    next.start_all();
    (next, printed)
}

/// The number of the message at each offset of each queue.
fn stored_numbers(site: &Cluster) -> BTreeMap<(Queue, u64), u64> {
    let pull = |(topic, _)| {
        eventually_ok("the topic is readable", || {
            let stats = site.with_client(async |client| client.admin().topic_stats(topic).await);
            match stats.map_err(|error| error.to_string())?.len() {
                4 => site.pull_topic(topic).map_err(|error| error.to_string()),
                queues => Err(format!("{queues} queues")),
            }
        })
    };
    let records = TOPICS.into_iter().flat_map(pull);
    records.map(|it| ((it.queue().clone(), it.offset()), body_number(&it))).collect()
}

/// Checks that the site has what `must_survive`. Removes the other sends and commits from the journal if
/// they are lost, and returns the number of those messages.
fn check_site(
    site: &Cluster,
    journal: &mut Journal,
    must_survive: impl Fn(&Acknowledgement) -> bool,
) -> Result<u64, String> {
    let stored = stored_numbers(site);
    let at = |sent: &Acknowledgement| stored.get(&(sent.queue.clone(), sent.offset));
    let required = journal.sends.iter().filter(|(_, sent)| must_survive(sent));
    check_none_lost(required, |(number, sent)| at(sent) == Some(number))?;
    for (number, sent) in &journal.sends {
        let has_later = stored.range((sent.queue.clone(), sent.offset)..).next();
        let is_within = has_later.is_some_and(|((queue, _), _)| *queue == sent.queue);
        assert!(!is_within || at(sent) == Some(number), "the queue is no prefix at {sent:?}");
    }
    let lag = site.with_client(async |client| {
        until_ok("the group is known", async || client.admin().lag(GROUP).await).await
    });
    let has_commit = |commit: &Acknowledgement| {
        lag.iter().any(|it| it.queue == commit.queue && it.committed >= Some(commit.offset))
    };
    let required = journal.commits.iter().filter(|it| must_survive(it));
    check_none_lost(required, |it| has_commit(it)).map_err(|lost| format!("commits: {lost}"))?;
    assert!(lag.iter().all(|it| it.committed <= Some(it.max_offset)), "{lag:?}");
    journal.commits.retain(has_commit);
    Ok(journal.sends.extract_if(.., |number, sent| at(sent) != Some(number)).count() as u64)
}

/// Loses a site under traffic, after its link to the learners has stalled or while that works.
fn lose_site(
    site: Cluster,
    journal: &Arc<Mutex<Journal>>,
    is_stalled: bool,
    excused: &mut ExcuseCounts,
) -> Cluster {
    let applications = Applications::start(&site, journal);
    let learners = start_learners(&site);
    applications.wait_for_progress();
    // A time of 0 would excuse everything. The learners have long had what is acknowledged now.
    let replicated = SystemTime::now();
    for learner in &learners {
        let lag = || Duration::from_secs_f64(learner.metric("ringmq_replica_lag_seconds"));
        eventually("the learner has had time", || {
            replicated.elapsed().unwrap() > lag() + Duration::from_secs(4)
        });
    }
    if is_stalled {
        learners.iter().for_each(|learner| learner.proxy().stall());
        applications.wait_for_progress();
    }
    kill_together(site.servers());
    learners.iter().for_each(|learner| learner.proxy().cut());
    applications.stop(&site);
    let (next, printed) = start_next_site(&learners);
    assert!(printed.values().all(|it| *it > replicated), "{printed:?}, not after {replicated:?}");
    let is_before = |it: &Acknowledgement| it.at < printed[&**it.queue.host()];
    let lost = check_site(&next, &mut journal.lock().unwrap(), is_before).unwrap();
    assert!(lost > 0 || !is_stalled, "the stall has not kept any message from the learners");
    excused.add(SafetyException::LearnerLag, lost);
    next
}

/// Moves to the other site as planned: the applications stop first, and nothing is lost.
fn move_back(site: Cluster, journal: &Arc<Mutex<Journal>>) -> Cluster {
    let applications = Applications::start(&site, journal);
    let learners = start_learners(&site);
    applications.wait_for_progress();
    applications.stop(&site);
    SETS.iter().for_each(|set| site.wait_for_learner(set));
    site.brokers().for_each(TestServer::stop);
    let (next, _) = start_next_site(&learners);
    check_site(&next, &mut journal.lock().unwrap(), |_| true).unwrap();
    next
}

#[test]
fn a_lost_site_takes_no_message_and_no_offset_from_before_the_printed_time() {
    let topic = |(name, flush)| TopicSpec::new(name).queues(2).flush(flush);
    let mut site = TOPICS.map(topic).into_iter().fold(site(), ClusterBuilder::topic_with).start();
    let journal = Arc::default();
    let mut excused = ExcuseCounts::default();
    let losses = scaled(1);
    for round in 0..losses {
        site = lose_site(site, &journal, round % 2 == 0, &mut excused);
    }
    let site = move_back(site, &journal);
    let journal = &mut *journal.lock().unwrap();
    let kept = journal.sends.len();
    print_uncaptured(format_args!("sites: {losses} lost, {kept} messages kept; {excused}"));

    // The check finds one lost commit, and one lost message.
    let planted = Acknowledgement { offset: u64::MAX, ..journal.commits[0].clone() };
    journal.commits.push(planted.clone());
    assert!(check_site(&site, journal, |_| true).unwrap_err().starts_with("commits: 1 lost"));
    journal.sends.insert(u64::MAX, planted);
    assert!(check_site(&site, journal, |_| true).unwrap_err().starts_with("1 lost"));
}

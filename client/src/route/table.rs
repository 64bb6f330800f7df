//! Merges the routes from several name servers.
//!
//! Invariants:
//! - a broker counts as connected while any name server is connected to it, because a broker may
//!   reach only some of them;
//! - if two name servers differ, the newer start of the broker counts;
//! - a broker leaves a route at once only if a name server pushes this as a change, and also lists
//!   the brokers that are away. A name server that has just started, or an older one, also omits a
//!   broker that only restarts. Then the broker stays in the route for [`KEPT`];
//! - a topic stays fixed until it is created anew. A name server that omits the layout is an older
//!   one, or has only brokers that do not know it yet.

use super::{BrokerRoute, TopicRoute};
use ringmq_schema::layout::Layout;
use ringmq_schema::places::Places;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A broker that no name server mentions stays in the route for this long.
const KEPT: Duration = Duration::from_secs(60);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Table {
    topics: HashMap<Arc<str>, Topic>,
    /// The topics by the number of their last change.
    changed: BTreeMap<u64, Arc<str>>,
}

#[derive(Debug)]
struct Topic {
    hosts: Vec<TopicHost>,
    /// What each name server last said of moved queues.
    places: BTreeMap<usize, Places>,
    route: Arc<TopicRoute>,
    /// Its key in `Table::changed`.
    change: u64,
}

/// A broker that has the topic.
#[derive(Debug)]
struct TopicHost {
    broker: BrokerRoute,
    /// Name servers that are connected to it, one bit each.
    known_by: u64,
    state: State,
    /// The layout that came with this id of the topic.
    layout: Option<Layout>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Connected,
    /// It is away, and a name server remembers it.
    Away,
    /// No name server has mentioned it since this moment.
    Lost(Instant),
}

/// What a name server said about a topic.
#[derive(Debug, Clone, Copy)]
pub(super) struct Said<'a> {
    /// Number of the name server.
    pub(super) by: usize,
    pub(super) route: &'a TopicRoute,
    /// The name server pushed this as a change, and lists the brokers that are away.
    pub(super) is_news: bool,
}

impl Table {
    /// Returns the known route. It has no brokers if no name server knows the topic.
    pub(super) fn get(&self, topic: &str) -> Option<&Arc<TopicRoute>> {
        self.topics.get(topic).map(|topic| &topic.route)
    }

    /// Topics that were queried.
    pub(super) fn names(&self) -> Vec<Arc<str>> {
        self.topics.keys().cloned().collect()
    }

    /// Merges what a name server said. Returns whether the route changed.
    pub(super) fn hear(&mut self, said: Said<'_>, now: Instant) -> bool {
        let name = &said.route.topic;
        let (is_new, change) = (!self.topics.contains_key(name), self.last_change() + 1);
        let topic = self.topics.entry(Arc::clone(name)).or_insert_with(|| Topic {
            hosts: Vec::new(),
            places: BTreeMap::new(),
            route: Arc::new(TopicRoute::unknown(Arc::clone(name))),
            change,
        });
        topic.hear(said, now);
        let is_changed = topic.remake(said.route.version) || is_new;
        if is_changed {
            self.changed.remove(&std::mem::replace(&mut topic.change, change));
            self.changed.insert(change, Arc::clone(name));
        }
        is_changed
    }

    /// The number of the newest change. It begins with 1, so that 0 is before any state.
    pub(super) fn last_change(&self) -> u64 {
        self.changed.last_key_value().map_or(1, |(change, _)| *change)
    }

    /// The routes that changed after the change with this number.
    pub(super) fn changed_since(&self, change: u64) -> Vec<Arc<TopicRoute>> {
        let topics = self.changed.range(change + 1..);
        topics.filter_map(|(_, topic)| self.get(topic).cloned()).collect()
    }

    /// Forgets what a name server said. It has left, or its connection ended long ago and others are
    /// connected.
    pub(super) fn forget(&mut self, server: usize, now: Instant) {
        for host in self.topics.values_mut().flat_map(|topic| &mut topic.hosts) {
            host.leave(server, now);
        }
    }
}

impl Topic {
    fn hear(&mut self, said: Said<'_>, now: Instant) {
        let bit = bit_of(said.by);
        for broker in &said.route.brokers {
            match self.hosts.iter_mut().find(|host| host.is_of(broker)) {
                Some(host) => {
                    let is_contradicted = host.known_by & !bit != 0;
                    if !is_contradicted || broker.instance >= host.broker.instance {
                        if host.broker.topic_id != broker.topic_id {
                            host.layout = None;
                            self.places.clear();
                        }
                        host.broker = broker.clone();
                    }
                    host.known_by |= bit;
                    host.state = State::Connected;
                }
                None => {
                    let (broker, state) = (broker.clone(), State::Connected);
                    self.hosts.push(TopicHost { broker, known_by: bit, state, layout: None });
                }
            }
        }
        for broker in &said.route.away {
            match self.hosts.iter_mut().find(|host| host.is_of(broker)) {
                Some(host) => {
                    host.known_by &= !bit;
                    if host.known_by == 0 {
                        host.state = State::Away;
                    }
                }
                None => {
                    let (broker, state) = (broker.clone(), State::Away);
                    self.hosts.push(TopicHost { broker, known_by: 0, state, layout: None });
                }
            }
        }
        if said.route.has_moves() {
            self.places.insert(said.by, said.route.places.clone());
        } else if said.is_news {
            self.places.remove(&said.by);
        }
        let said_of = |host: &TopicHost| {
            let mut all = said.route.brokers.iter().chain(&said.route.away);
            all.any(|broker| host.is_of(broker))
        };
        for host in &mut self.hosts {
            if !said_of(host) {
                host.leave(said.by, now);
            } else if said.route.layout.is_some() {
                host.layout.clone_from(&said.route.layout);
            }
        }
        self.hosts.retain(|host| match host.state {
            State::Lost(since) => !said.is_news && now.duration_since(since) < KEPT,
            _ => true,
        });
    }

    /// Builds the route from the hosts. Returns whether it changed.
    fn remake(&mut self, version: u64) -> bool {
        let key = |host: &TopicHost| (Arc::clone(&host.broker.broker), host.broker.broker_id);
        self.hosts.sort_by_key(key);
        let of = |is_away: bool| {
            let hosts = self.hosts.iter().filter(|host| (host.state == State::Away) == is_away);
            hosts.map(|host| host.broker.clone()).collect::<Vec<_>>()
        };
        let (brokers, away) = (of(false), of(true));
        // An offline broker may have the layout of a topic that was deleted since.
        let current = |host: &&TopicHost| brokers.is_empty() || host.state != State::Away;
        let layout = self.hosts.iter().filter(current).filter_map(|p| p.layout.clone()).max();
        if layout.is_none() {
            self.places.clear();
        }
        let places = self.places.values().fold(Places::default(), |all, one| all.merged(one));
        if brokers == self.route.brokers
            && away == self.route.away
            && layout == self.route.layout
            && places == self.route.places
        {
            return false;
        }
        let version = self.route.version.max(version);
        let topic = Arc::clone(&self.route.topic);
        self.route = Arc::new(TopicRoute { topic, version, brokers, away, layout, places });
        true
    }
}

impl TopicHost {
    fn is_of(&self, broker: &BrokerRoute) -> bool {
        (&self.broker.broker, self.broker.broker_id) == (&broker.broker, broker.broker_id)
    }

    /// Notes that a name server does not mention this broker.
    fn leave(&mut self, server: usize, now: Instant) {
        self.known_by &= !bit_of(server);
        if self.known_by == 0 && self.state == State::Connected {
            self.state = State::Lost(now);
        }
    }
}

/// With more than 64 name servers at the same time, some share a bit. Then one may seem to say what another did.
fn bit_of(server: usize) -> u64 {
    1 << (server % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broker(name: &str, instance: u64) -> BrokerRoute {
        BrokerRoute {
            cluster: "c".to_owned(),
            broker: name.into(),
            broker_id: 0,
            address: format!("{name}:{instance}").into(),
            instance,
            shards: 1,
            topic_id: 1,
            read_queues: 1,
            write_queues: 1,
            permission: 6,
            message_type: 0,
            latest_per_key: false,
        }
    }

    struct Heard(Table, Instant);

    impl Heard {
        /// Returns addresses of the brokers that are connected, and of those that are away.
        fn hear(
            &mut self,
            by: usize,
            brokers: &[(&str, u64)],
            away: &[(&str, u64)],
            is_news: bool,
        ) -> (Vec<String>, Vec<String>) {
            let of = |list: &[(&str, u64)]| list.iter().map(|(n, i)| broker(n, *i)).collect();
            let (brokers, away) = (of(brokers), of(away));
            let route = TopicRoute {
                places: Default::default(),
                topic: "t".into(),
                version: 1,
                brokers,
                away,
                layout: None,
            };
            self.0.hear(Said { by, route: &route, is_news }, self.1);
            let route = self.0.get("t").unwrap();
            let of = |list: &[BrokerRoute]| list.iter().map(|b| b.address.to_string()).collect();
            (of(&route.brokers), of(&route.away))
        }
    }

    fn list(addresses: &[&str]) -> Vec<String> {
        addresses.iter().map(|address| (*address).to_owned()).collect()
    }

    #[test]
    fn what_one_name_server_misses_another_adds_and_the_newer_start_counts() {
        let mut heard = Heard(Table::default(), Instant::now());
        heard.hear(0, &[("a", 1)], &[], false);
        let both = heard.hear(1, &[("a", 1), ("b", 5)], &[], false);
        assert_eq!(both, (list(&["a:1", "b:5"]), vec![]));
        assert_eq!(heard.hear(0, &[("a", 1), ("b", 6)], &[], true).0, list(&["a:1", "b:6"]));
        assert_eq!(heard.hear(1, &[("a", 1), ("b", 5)], &[], false).0, list(&["a:1", "b:6"]));
        // The first lost its connection with a, the second has one.
        assert_eq!(heard.hear(0, &[("b", 6)], &[("a", 1)], true).0, list(&["a:1", "b:6"]));
        assert_eq!(heard.hear(1, &[("b", 6)], &[("a", 1)], true), (list(&["b:6"]), list(&["a:1"])));
        assert_eq!(heard.hear(1, &[("a", 7), ("b", 6)], &[], true).0, list(&["a:7", "b:6"]));
    }

    #[test]
    fn a_topic_is_gone_only_if_a_name_server_is_sure() {
        let mut heard = Heard(Table::default(), Instant::now());
        heard.hear(0, &[("a", 1), ("b", 1)], &[], false);
        assert_eq!(heard.hear(0, &[("b", 1)], &[], true), (list(&["b:1"]), vec![]));
        // A name server that just started knows nobody.
        assert_eq!(heard.hear(0, &[], &[], false), (list(&["b:1"]), vec![]));
        heard.1 += KEPT;
        assert_eq!(heard.hear(0, &[], &[], false), (vec![], vec![]));
        heard.hear(0, &[("a", 1)], &[], false);
        heard.hear(1, &[("a", 1)], &[], false);
        assert_eq!(heard.hear(0, &[], &[], true).0, list(&["a:1"]), "the other has not heard yet");
        assert_eq!(heard.hear(1, &[], &[], true), (vec![], vec![]));
    }

    #[test]
    fn only_routes_that_changed_are_listed_as_changed() {
        let mut table = Table::default();
        let mut hear = |topic: &str, instance| {
            let (before, unknown) = (table.last_change(), TopicRoute::unknown(topic.into()));
            let route = &TopicRoute { brokers: vec![broker("a", instance)], ..unknown };
            table.hear(Said { by: 0, route, is_news: true }, Instant::now());
            let names = |since| table.changed_since(since).iter().map(|r| &*r.topic).collect();
            let names: [String; 2] = [names(before), names(0)];
            names
        };
        assert_eq!(hear("s", 1), ["s", "s"]);
        assert_eq!(hear("t", 1), ["t", "st"]);
        assert_eq!(hear("s", 1), ["", "st"]);
        assert_eq!(hear("s", 2), ["s", "ts"]);
        assert_eq!(hear("s", 3), ["s", "ts"]);
    }

    #[test]
    fn a_topic_stays_fixed_until_it_is_created_anew() {
        let layout = Layout::new(vec![("a".into(), 1), ("b".into(), 1)]).ok();
        let mut table = Table::default();
        let mut hear = |by, topic_id, layout: &Option<Layout>| {
            let brokers = vec![BrokerRoute { topic_id, ..broker("a", 1) }];
            let (layout, unknown) = (layout.clone(), TopicRoute::unknown("t".into()));
            let route = &TopicRoute { brokers, layout, ..unknown };
            let is_changed = table.hear(Said { by, route, is_news: true }, Instant::now());
            (is_changed, table.get("t").unwrap().layout.clone())
        };
        assert_eq!(hear(0, 1, &None), (true, None));
        assert_eq!(hear(0, 1, &layout), (true, layout.clone()));
        assert_eq!(hear(1, 1, &None), (false, layout.clone()), "an older name server");
        assert_eq!(hear(0, 2, &None), (true, None));
    }

    #[test]
    fn a_name_server_that_is_gone_for_long_keeps_no_broker_connected() {
        let mut heard = Heard(Table::default(), Instant::now());
        heard.hear(0, &[("a", 1)], &[], false);
        heard.hear(1, &[("a", 1)], &[], false);
        heard.0.forget(0, heard.1);
        assert_eq!(heard.hear(1, &[], &[("a", 1)], true), (vec![], list(&["a:1"])));
    }
}

//! Merges the routes from several name servers.
//!
//! Invariants:
//! - a broker counts as connected while any name server is connected to it, because a broker may
//!   reach only some of them;
//! - if two name servers differ, the newer incarnation of the broker wins;
//! - a broker leaves a route at once only if a name server pushes this as a change. A name server
//!   that has just started also omits a broker that only restarts. Then the broker stays in the
//!   route for [`UNREPORTED_GRACE`];
//! - a topic stays fixed until it is created anew. A name server that omits the layout has only
//!   brokers that do not know it yet.

use super::{BrokerRoute, TopicRoute};
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::ordering_layout::OrderingLayout;
use ringmq_schema::places::QueuePlaces;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A broker that no name server mentions stays in the route for this long.
const UNREPORTED_GRACE: Duration = Duration::from_secs(60);

/// Topic routes, merged from the reports of all name servers.
#[derive(Debug, Default)]
pub(super) struct MergedRouteTable {
    topics: HashMap<Arc<str>, MergedTopicRoute>,
    /// The topics by the number of their last change.
    topics_by_change_number: BTreeMap<u64, Arc<str>>,
}

#[derive(Debug)]
struct MergedTopicRoute {
    hosts: Vec<TopicHost>,
    /// What each name server last reported about moved queues.
    places_by_name_server: BTreeMap<usize, QueuePlaces>,
    route: Arc<TopicRoute>,
    /// The topic's key in `MergedRouteTable::topics_by_change_number`.
    last_change_number: u64,
}

/// A broker that has the topic.
#[derive(Debug)]
struct TopicHost {
    broker: BrokerRoute,
    /// Name servers that are connected to it, one bit each.
    reporting_name_server_mask: u64,
    state: TopicHostState,
    /// The layouts that came with this id of the topic.
    layout: Option<TopicLayout>,
    ordering_layout: Option<OrderingLayout>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TopicHostState {
    Connected,
    /// The broker is offline, and a name server remembers it.
    Offline,
    /// No name server has reported the broker since this moment.
    UnreportedSince(Instant),
}

/// A topic's route as one name server reported it.
#[derive(Debug, Clone, Copy)]
pub(super) struct RouteReport<'a> {
    /// Number of the name server.
    pub(super) name_server_index: usize,
    pub(super) route: &'a TopicRoute,
    /// The name server pushed this as a change and lists offline brokers, so a broker that it omits
    /// no longer has the topic.
    pub(super) is_authoritative: bool,
}

impl MergedRouteTable {
    /// Returns the known route. It has no brokers if no name server knows the topic.
    pub(super) fn get(&self, topic: &str) -> Option<&Arc<TopicRoute>> {
        self.topics.get(topic).map(|topic| &topic.route)
    }

    /// Topics that were queried.
    pub(super) fn topic_names(&self) -> Vec<Arc<str>> {
        self.topics.keys().cloned().collect()
    }

    /// Merges a name server's report. Returns whether the route changed.
    pub(super) fn merge_report(&mut self, report: RouteReport<'_>, now: Instant) -> bool {
        let name = &report.route.topic;
        let is_new = !self.topics.contains_key(name);
        let change = self.last_change_number() + 1;
        let topic = self.topics.entry(Arc::clone(name)).or_insert_with(|| MergedTopicRoute {
            hosts: Vec::new(),
            places_by_name_server: BTreeMap::new(),
            route: Arc::new(TopicRoute::unknown(Arc::clone(name))),
            last_change_number: change,
        });
        topic.merge_report(report, now);
        let is_changed = topic.rebuild_route(report.route.version) || is_new;
        if is_changed {
            self.topics_by_change_number
                .remove(&std::mem::replace(&mut topic.last_change_number, change));
            self.topics_by_change_number.insert(change, Arc::clone(name));
        }
        is_changed
    }

    /// The number of the newest change. It begins with 1, so that 0 is before any state.
    pub(super) fn last_change_number(&self) -> u64 {
        self.topics_by_change_number.last_key_value().map_or(1, |(change, _)| *change)
    }

    /// The routes that changed after the change with this number.
    pub(super) fn changed_since(&self, change: u64) -> Vec<Arc<TopicRoute>> {
        let topics = self.topics_by_change_number.range(change + 1..);
        topics.filter_map(|(_, topic)| self.get(topic).cloned()).collect()
    }

    /// Discards a name server's reports. It was removed, or its connection ended long ago and
    /// others are connected.
    pub(super) fn forget_server(&mut self, server: usize, now: Instant) {
        for host in self.topics.values_mut().flat_map(|topic| &mut topic.hosts) {
            host.remove_reporter(server, now);
        }
    }
}

impl MergedTopicRoute {
    fn merge_report(&mut self, report: RouteReport<'_>, now: Instant) {
        let bit = name_server_bit(report.name_server_index);
        for broker in &report.route.brokers {
            match self.hosts.iter_mut().find(|host| host.is_same_broker(broker)) {
                Some(host) => {
                    let is_contradicted = host.reporting_name_server_mask & !bit != 0;
                    if !is_contradicted || broker.instance >= host.broker.instance {
                        if host.broker.topic_id != broker.topic_id {
                            (host.layout, host.ordering_layout) = (None, None);
                            self.places_by_name_server.clear();
                        }
                        host.broker = broker.clone();
                    }
                    host.reporting_name_server_mask |= bit;
                    host.state = TopicHostState::Connected;
                }
                None => {
                    self.hosts.push(TopicHost {
                        broker: broker.clone(),
                        reporting_name_server_mask: bit,
                        state: TopicHostState::Connected,
                        layout: None,
                        ordering_layout: None,
                    });
                }
            }
        }
        for broker in &report.route.away {
            match self.hosts.iter_mut().find(|host| host.is_same_broker(broker)) {
                Some(host) => {
                    host.reporting_name_server_mask &= !bit;
                    if host.reporting_name_server_mask == 0 {
                        host.state = TopicHostState::Offline;
                    }
                }
                None => {
                    self.hosts.push(TopicHost {
                        broker: broker.clone(),
                        reporting_name_server_mask: 0,
                        state: TopicHostState::Offline,
                        layout: None,
                        ordering_layout: None,
                    });
                }
            }
        }
        if report.route.has_moves() {
            self.places_by_name_server
                .insert(report.name_server_index, report.route.places.clone());
        } else if report.is_authoritative {
            self.places_by_name_server.remove(&report.name_server_index);
        }
        let is_reported = |host: &TopicHost| {
            let mut all = report.route.brokers.iter().chain(&report.route.away);
            all.any(|broker| host.is_same_broker(broker))
        };
        for host in &mut self.hosts {
            if !is_reported(host) {
                host.remove_reporter(report.name_server_index, now);
                continue;
            }
            if report.route.ordering_layout.is_some() {
                host.ordering_layout.clone_from(&report.route.ordering_layout);
            }
            if let Some(layout) = &report.route.layout
                // A name server whose brokers do not know the growths yet omits them.
                && !host.layout.as_ref().is_some_and(|it| it.has_same_queues(layout) && it > layout)
            {
                host.layout = Some(layout.clone());
            }
        }
        self.hosts.retain(|host| match host.state {
            TopicHostState::UnreportedSince(since) => {
                !report.is_authoritative && now.duration_since(since) < UNREPORTED_GRACE
            }
            _ => true,
        });
    }

    /// Builds the route from the hosts. Returns whether it changed.
    fn rebuild_route(&mut self, version: u64) -> bool {
        let key = |host: &TopicHost| (Arc::clone(&host.broker.broker), host.broker.broker_id);
        self.hosts.sort_by_key(key);
        let collect = |is_offline: bool| {
            let hosts = self
                .hosts
                .iter()
                .filter(|host| (host.state == TopicHostState::Offline) == is_offline);
            hosts.map(|host| host.broker.clone()).collect::<Vec<_>>()
        };
        let brokers = collect(false);
        let away = collect(true);
        // An offline broker may have the layout of a topic that was deleted since.
        let current =
            |host: &&TopicHost| brokers.is_empty() || host.state != TopicHostState::Offline;
        let layout = self.hosts.iter().filter(current).filter_map(|p| p.layout.clone()).max();
        let ordering_layout =
            self.hosts.iter().filter(current).filter_map(|p| p.ordering_layout.clone()).max();
        if layout.is_none() {
            self.places_by_name_server.clear();
        }
        let places = self
            .places_by_name_server
            .values()
            .fold(QueuePlaces::default(), |all, one| all.merged(one));
        if brokers == self.route.brokers
            && away == self.route.away
            && layout == self.route.layout
            && ordering_layout == self.route.ordering_layout
            && places == self.route.places
        {
            return false;
        }
        let version = self.route.version.max(version);
        let topic = Arc::clone(&self.route.topic);
        self.route =
            Arc::new(TopicRoute { topic, version, brokers, away, layout, ordering_layout, places });
        true
    }
}

impl TopicHost {
    fn is_same_broker(&self, broker: &BrokerRoute) -> bool {
        (&self.broker.broker, self.broker.broker_id) == (&broker.broker, broker.broker_id)
    }

    /// Records that a name server does not report this broker.
    fn remove_reporter(&mut self, server: usize, now: Instant) {
        self.reporting_name_server_mask &= !name_server_bit(server);
        if self.reporting_name_server_mask == 0 && self.state == TopicHostState::Connected {
            self.state = TopicHostState::UnreportedSince(now);
        }
    }
}

/// With more than 64 name servers at the same time, some share a bit. Then their reports cannot be
/// told apart.
fn name_server_bit(server: usize) -> u64 {
    1 << (server % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct RouteTableFixture(MergedRouteTable, Instant);

    impl RouteTableFixture {
        /// Returns addresses of the brokers that are connected, and of those that are offline.
        fn merge_and_list_addresses(
            &mut self,
            server: usize,
            brokers: &[(&str, u64)],
            offline: &[(&str, u64)],
            is_authoritative: bool,
        ) -> (Vec<String>, Vec<String>) {
            let collect = |list: &[(&str, u64)]| {
                list.iter().map(|(n, i)| BrokerRoute::for_test(n, *i)).collect()
            };
            let brokers = collect(brokers);
            let away = collect(offline);
            let route = TopicRoute { version: 1, brokers, away, ..TopicRoute::unknown("t".into()) };
            self.0.merge_report(
                RouteReport { name_server_index: server, route: &route, is_authoritative },
                self.1,
            );
            let route = self.0.get("t").unwrap();
            let collect =
                |list: &[BrokerRoute]| list.iter().map(|b| b.address.to_string()).collect();
            (collect(&route.brokers), collect(&route.away))
        }
    }

    fn list(addresses: &[&str]) -> Vec<String> {
        addresses.iter().map(|address| (*address).to_owned()).collect()
    }

    #[test]
    fn reports_of_name_servers_are_merged_and_the_newer_incarnation_wins() {
        let mut fixture = RouteTableFixture(MergedRouteTable::default(), Instant::now());
        fixture.merge_and_list_addresses(0, &[("a", 1)], &[], false);
        let both = fixture.merge_and_list_addresses(1, &[("a", 1), ("b", 5)], &[], false);
        assert_eq!(both, (list(&["a:1", "b:5"]), vec![]));
        assert_eq!(
            fixture.merge_and_list_addresses(0, &[("a", 1), ("b", 6)], &[], true).0,
            list(&["a:1", "b:6"])
        );
        assert_eq!(
            fixture.merge_and_list_addresses(1, &[("a", 1), ("b", 5)], &[], false).0,
            list(&["a:1", "b:6"])
        );
        // The first name server lost its connection to broker a; the second still has one.
        assert_eq!(
            fixture.merge_and_list_addresses(0, &[("b", 6)], &[("a", 1)], true).0,
            list(&["a:1", "b:6"])
        );
        assert_eq!(
            fixture.merge_and_list_addresses(1, &[("b", 6)], &[("a", 1)], true),
            (list(&["b:6"]), list(&["a:1"]))
        );
        assert_eq!(
            fixture.merge_and_list_addresses(1, &[("a", 7), ("b", 6)], &[], true).0,
            list(&["a:7", "b:6"])
        );
    }

    #[test]
    fn a_topic_is_gone_only_if_a_name_server_is_sure() {
        let mut fixture = RouteTableFixture(MergedRouteTable::default(), Instant::now());
        fixture.merge_and_list_addresses(0, &[("a", 1), ("b", 1)], &[], false);
        assert_eq!(
            fixture.merge_and_list_addresses(0, &[("b", 1)], &[], true),
            (list(&["b:1"]), vec![])
        );
        // A name server that just started knows no brokers.
        assert_eq!(fixture.merge_and_list_addresses(0, &[], &[], false), (list(&["b:1"]), vec![]));
        fixture.1 += UNREPORTED_GRACE;
        assert_eq!(fixture.merge_and_list_addresses(0, &[], &[], false), (vec![], vec![]));
        fixture.merge_and_list_addresses(0, &[("a", 1)], &[], false);
        fixture.merge_and_list_addresses(1, &[("a", 1)], &[], false);
        assert_eq!(
            fixture.merge_and_list_addresses(0, &[], &[], true).0,
            list(&["a:1"]),
            "the other has not heard yet"
        );
        assert_eq!(fixture.merge_and_list_addresses(1, &[], &[], true), (vec![], vec![]));
    }

    #[test]
    fn only_routes_that_changed_are_listed_as_changed() {
        let mut table = MergedRouteTable::default();
        let mut merge = |topic: &str, instance| {
            let before = table.last_change_number();
            let unknown = TopicRoute::unknown(topic.into());
            let route =
                &TopicRoute { brokers: vec![BrokerRoute::for_test("a", instance)], ..unknown };
            table.merge_report(
                RouteReport { name_server_index: 0, route, is_authoritative: true },
                Instant::now(),
            );
            let names = |since| table.changed_since(since).iter().map(|r| &*r.topic).collect();
            let names: [String; 2] = [names(before), names(0)];
            names
        };
        assert_eq!(merge("s", 1), ["s", "s"]);
        assert_eq!(merge("t", 1), ["t", "st"]);
        assert_eq!(merge("s", 1), ["", "st"]);
        assert_eq!(merge("s", 2), ["s", "ts"]);
        assert_eq!(merge("s", 3), ["s", "ts"]);
    }

    #[test]
    fn a_topic_stays_fixed_until_it_is_created_anew() {
        let layout = TopicLayout::new(vec![("a".into(), 1), ("b".into(), 1)]).ok();
        let mut table = MergedRouteTable::default();
        let mut merge = |server, topic_id, layout: &Option<TopicLayout>| {
            let brokers = vec![BrokerRoute { topic_id, ..BrokerRoute::for_test("a", 1) }];
            let layout = layout.clone();
            let unknown = TopicRoute::unknown("t".into());
            let route = &TopicRoute { brokers, layout, ..unknown };
            let is_changed = table.merge_report(
                RouteReport { name_server_index: server, route, is_authoritative: true },
                Instant::now(),
            );
            (is_changed, table.get("t").unwrap().layout.clone())
        };
        assert_eq!(merge(0, 1, &None), (true, None));
        assert_eq!(merge(0, 1, &layout), (true, layout.clone()));
        assert_eq!(merge(1, 1, &None), (false, layout.clone()), "a name server that is behind");
        assert_eq!(merge(0, 2, &None), (true, None));
    }

    #[test]
    fn a_name_server_that_is_gone_for_long_keeps_no_broker_connected() {
        let mut fixture = RouteTableFixture(MergedRouteTable::default(), Instant::now());
        fixture.merge_and_list_addresses(0, &[("a", 1)], &[], false);
        fixture.merge_and_list_addresses(1, &[("a", 1)], &[], false);
        fixture.0.forget_server(0, fixture.1);
        assert_eq!(
            fixture.merge_and_list_addresses(1, &[], &[("a", 1)], true),
            (vec![], list(&["a:1"]))
        );
    }
}

//! Changes of a topic's settings.

use super::Admin;
use super::fan_out::{FanOutRequest, new_change_id};
use super::fixed::current_layout;
use super::topics::{check_queue_counts, encode_topic};
use crate::boxed::BoxFuture;
use crate::error::{Error, ErrorKind, Result};
use crate::route::TopicRoute;
use crate::types::TopicSpec;
use ringmq_schema::admin as wire;
use ringmq_schema::field_ids::topic as field;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::ordering_layout::OrderingLayout;

const ALTER: &str = "alter topic";

impl Admin {
    /// Changes the settings that `spec` names, and keeps all others. The change applies on every
    /// broker that has the topic, also on those that are offline, or only on the brokers that
    /// `spec` names. With fewer [`queues`](TopicSpec::queues), the surplus ones can be read until
    /// their messages have expired.
    ///
    /// For a group's retry topic (`%RETRY%group`) and dead-letter topic (`%DLQ%group`), only the
    /// retention can change. The number of queues of a [fixed](Admin::fix_topic) topic cannot change.
    ///
    /// ```no_run
    /// # use ringmq::{Admin, TopicSpec};
    /// # async fn example(admin: Admin) -> ringmq::Result<()> {
    /// admin.update_topic(TopicSpec::new("orders").max_send_rate(5_000)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn update_topic(&self, spec: TopicSpec) -> Result<()> {
        let route = self.route_to_alter(&spec).await?;
        if let Some(missing) = spec.brokers.iter().find(|name| route.master(name).is_none()) {
            let (kind, reason) = match route.away.iter().any(|on| *on.broker == **missing) {
                true => (ErrorKind::Unreachable, "is offline"),
                false => (ErrorKind::NotFound, "does not have the topic"),
            };
            let text = format!("broker {missing} {reason}; nothing was changed");
            return Err(Error::new(kind, ALTER, text).on(spec.name));
        }
        self.send_settings(spec, &route).await
    }

    /// Like [`Admin::update_topic`], but replaces all settings: those that `spec` does not name get
    /// their defaults, except for the rate limits. Only [`TopicSpec::shrink_to`] keeps surplus queues
    /// readable.
    pub async fn alter_topic(&self, mut spec: TopicSpec) -> Result<()> {
        let route = self.route_to_alter(&spec).await?;
        spec.explicit_fields = field::ALL.with(field::RESIZE, spec.first_closed_queue > 0);
        self.send_settings(spec, &route).await
    }

    async fn route_to_alter(&self, spec: &TopicSpec) -> Result<TopicRoute> {
        names::check_altered_topic(&spec.name)
            .map_err(|error| Error::invalid(ALTER, error).on(spec.name.as_str()))?;
        self.route(&spec.name).await
    }

    fn send_settings<'a>(
        &'a self,
        mut spec: TopicSpec,
        route: &'a TopicRoute,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let masters: Vec<_> =
                route.masters().filter(|on| spec.applies_to(&on.broker)).collect();
            if spec.first_closed_queue > 0 {
                let current = masters.iter().map(|master| master.read_queues).max();
                spec.read_queues = current.unwrap_or(0).max(spec.write_queues);
            }
            // The count was read from a broker outside the layout, or after a move. Brokers keep their own.
            let is_hosted = |on| route.queues_on(on).count() == spec.write_queues as usize;
            let is_read =
                spec.write_queues == 0 || route.has_moves() && route.masters().any(is_hosted);
            if let Some([(_, queues), ..]) = route.layout().filter(|_| is_read) {
                spec = TopicSpec { first_closed_queue: 0, ..spec.queues(*queues) };
            }
            let name = spec.name.as_str();
            check_queue_counts(ALTER, &spec)?;
            let brokers: Vec<_> = masters.iter().map(|master| &*master.broker).collect();
            let change = FanOutRequest::new(Opcode::AlterTopic, ALTER, name)
                .propagates(spec.brokers.is_empty());
            let stamp = new_change_id();
            // A client of 0.5.0 has created the topic, or it has survived a deletion.
            let lacks_layout = route.layout.is_none()
                && route.ordering_layout.is_none()
                && !names::is_reserved(name);
            let layout = lacks_layout.then(|| current_layout(route, true).ok()).flatten();
            let layout = layout.and_then(|queues| OrderingLayout::new(queues).ok());
            self.fan_out(change, &brokers, |fbb| {
                let topic = Some(encode_topic(fbb, &spec, stamp, false, layout.as_ref()));
                wire::AlterTopic::create(fbb, &wire::AlterTopicArgs { topic })
            })
            .await?;
            self.wait_until_route_matches(ALTER, name, |route| spec.is_visible_in(route)).await
        })
    }
}

impl TopicSpec {
    fn applies_to(&self, broker: &str) -> bool {
        self.brokers.is_empty() || self.brokers.iter().any(|named| named == broker)
    }

    /// Whether a route has the named settings, as far as routes have them.
    fn is_visible_in(&self, route: &TopicRoute) -> bool {
        let shows = |field, is_equal| is_equal || !self.explicit_fields.has(field);
        let permission = self.permission.code();
        route.masters().filter(|master| self.applies_to(&master.broker)).all(|master| {
            let has_write_queues = master.write_queues == self.write_queues;
            let has_queues = match self.explicit_fields.has(field::RESIZE) {
                true => has_write_queues,
                false => {
                    shows(field::QUEUES, has_write_queues)
                        && shows(field::READ_QUEUES, master.read_queues == self.read_queues)
                }
            };
            // A drained broker has no write permission.
            let has_permission = [permission, permission & !2].contains(&master.permission);
            (has_queues || route.layout.is_some()) && shows(field::PERMISSION, has_permission)
        })
    }
}

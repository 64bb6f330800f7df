//! Findings on topics whose order depends on their queues.

use ringmq_inspect::findings::Urgency::{Critical, Note, Warning};
use ringmq_inspect::findings::{Finding, FindingKind};
use ringmq_inspect::text::{format_names, shell_quote};

use super::super::fixed_topics::{self, OrderedTopicSurvey};

/// No topic can be fixed while the cluster `is_upgrading`.
pub(super) fn ordered_topic_findings(
    survey: &OrderedTopicSurvey,
    is_upgrading: bool,
) -> Vec<Finding> {
    let mut found = Vec::new();
    for (broker, topics) in &survey.topics_by_missing_broker {
        let text = format!(
            "no name server knows this broker, and sends to its queues of fixed topics fail: {}",
            format_names(topics)
        );
        let advice = fixed_topics::missing_broker_advice(broker);
        found.push(Finding::new(FindingKind::BrokerOffline, Critical, broker, text, advice));
    }
    for (topic, brokers) in &survey.brokers_outside_layout {
        let text = format!(
            "this fixed topic has messages outside its layout, on {}: it was created twice with \
             conflicting layouts, or fixed during a drain. They are not in order with the others",
            brokers.join(", ")
        );
        let advice = format!(
            "`ringmq topic stats {}` shows them. They stay readable until they expire; new \
             messages are in order",
            shell_quote(topic)
        );
        found.push(Finding::new(FindingKind::TopicOrder, Warning, topic, text, advice));
    }
    for (topic, brokers) in &survey.unfixed_topic_broker_counts {
        let urgency = if *brokers > 1 && !is_upgrading { Warning } else { Note };
        let text = "this topic is not fixed: adding, draining or losing a broker can move its \
                    message groups and keys to other queues, and break their order";
        let advice =
            format!("`ringmq topic alter {} --fixed`; this cannot be undone", shell_quote(topic));
        found.push(Finding::new(FindingKind::TopicOrder, urgency, topic, text, advice));
    }
    found
}

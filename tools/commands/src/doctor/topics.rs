//! Findings on topics whose order depends on their queues.

use ringmq_inspect::findings::Urgency::{Critical, Note, Warning};
use ringmq_inspect::findings::{Finding, FindingKind};
use ringmq_inspect::text::{format_names, shell_quote};

use super::super::fixed_topics::{self, OrderedTopicSurvey};

/// `known` has the findings on brokers.
pub(super) fn ordered_topic_findings(
    survey: &OrderedTopicSurvey,
    known: &[Finding],
) -> Vec<Finding> {
    // No topic can be fixed during an upgrade.
    let is_upgrading = known.iter().any(|finding| finding.kind == FindingKind::Versions);
    let mut found = Vec::new();
    // These two are notes, because nobody knows whether a topic's producers use message groups.
    for (topic, queues) in &survey.needed_queues_by_topic {
        let text = "its queue count was lowered: sends of the removed queues' message groups fail";
        let advice = format!("`ringmq topic alter {} --queues {queues}`", shell_quote(topic));
        found.push(Finding::new(FindingKind::TopicOrder, Note, topic, text, advice));
    }
    for (broker, topics) in &survey.hashed_topics_by_broker {
        if known.iter().any(|it| it.kind == FindingKind::Drained && it.subject == *broker) {
            let text = format!(
                "it is drained, so sends of its message groups fail in {}",
                format_names(topics)
            );
            let advice = format!(
                "`ringmq cluster undrain {0}`, or `ringmq cluster retire {0}`",
                shell_quote(broker)
            );
            found.push(Finding::new(FindingKind::TopicOrder, Note, broker, text, advice));
        }
    }
    if !survey.topics_without_layout.is_empty() && !is_upgrading {
        let text = format!(
            "a drain would move the message groups of these topics: {}",
            format_names(&Vec::from_iter(survey.topics_without_layout.iter().cloned()))
        );
        let advice = "`ringmq cluster finalize` makes them keep their queues";
        found.push(Finding::new(FindingKind::TopicOrder, Note, "cluster", text, advice));
    }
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

//! Which connected consumers call which filter functions.

use ringmq::{ConnectedClient, Filter, FunctionFault};
use std::collections::{BTreeMap, BTreeSet};

/// By function, deployed or not: the consumer groups that call it, and the clients without a group.
pub fn callers_by_function(clients: &[ConnectedClient]) -> BTreeMap<String, BTreeSet<&str>> {
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    for client in clients {
        // Most filters are tags, and need no parsing.
        for it in client.subscriptions.iter().filter(|it| it.filter.contains('(')) {
            for name in Filter::sql(&it.filter).functions() {
                all.entry(name).or_default().insert(it.group.as_deref().unwrap_or(&client.name));
            }
        }
    }
    all
}

/// What went wrong, and with which message.
pub fn describe_fault(fault: &FunctionFault) -> String {
    match &fault.message {
        Some((queue, offset)) => {
            format!("{}, on {} {}/{}@{offset}", fault.reason, queue.topic, queue.broker, queue.id)
        }
        None => fault.reason.clone(),
    }
}

//! RocketMQ's Java client observes the same priorities with RingMQ as with RocketMQ 5.4.0.

use super::InteropCluster;
use super::rocketmq::{RocketMqCluster, StdinDrivenJavaProcess, build_dir_from_env};
use ringmq_test_support::extent::is_long_run;

/// What `tests/interop/priority` prints with RocketMQ.
const ROCKETMQ_OUTPUT: &str = "type PRIORITY; queues [0, 3, 4, 1, 4, 2, 0, 3, 1, 2]; normal, delayed, ordered [3, 1, 1]; \
                        popped [7, 4, 3, 3, 2, 2, 1, 1, 0, 0]";

#[test]
fn priorities_choose_the_queue_and_the_order_of_pops_as_in_rocketmq() {
    let rig = InteropCluster::new();
    let build_dir = build_dir_from_env("INTEROP_PRIORITY");
    let mut program =
        StdinDrivenJavaProcess::start(&build_dir, rig.cluster.directory(), "Priority");
    assert_eq!(program.call(rig.cluster.namesrv()), ROCKETMQ_OUTPUT);
    if is_long_run() {
        let mut reference =
            RocketMqCluster::start(build_dir, &rig.cluster.directory().join("reference"), None);
        reference.start_broker("reference", "defaultMessageRequestMode=POP\n");
        assert_eq!(program.call(&reference.namesrv.to_string()), ROCKETMQ_OUTPUT, "with RocketMQ");
    }
}

//! RocketMQ's Java client observes the same priorities with RingMQ as with RocketMQ 5.4.0.

use super::Rig;
use super::rocketmq::{Program, RocketMq, built};
use ringmq_tests::rounds;

/// What `tests/interop/priority` prints with RocketMQ.
const OBSERVED: &str = "type PRIORITY; queues [0, 3, 4, 1, 4, 2, 0, 3, 1, 2]; normal, delayed, ordered [3, 1, 1]; \
                        popped [7, 4, 3, 3, 2, 2, 1, 1, 0, 0]";

#[test]
fn priorities_choose_the_queue_and_the_order_of_pops_as_in_rocketmq() {
    let (rig, built) = (Rig::new(), built("INTEROP_PRIORITY"));
    let mut program = Program::start(&built, rig.site.folder(), "Priority");
    assert_eq!(program.ask(&rig.site.namesrv()), OBSERVED);
    if rounds("PRIORITY_REFERENCE", 0, 1) > 0 {
        let mut reference = RocketMq::start(built, &rig.site.folder().join("reference"), None);
        reference.start_broker("reference", "defaultMessageRequestMode=POP\n");
        assert_eq!(program.ask(&reference.names.to_string()), OBSERVED, "with RocketMQ");
    }
}

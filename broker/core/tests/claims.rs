//! Which broker claims its replica set from a controller that does not know it.

use ringmq_core::election::{ElectionParticipant, LocalReplica, ReplicaSetEntry};

#[test]
fn a_former_master_claims_its_replica_set_only_until_it_has_a_successor() {
    let me = LocalReplica {
        replica_number: 1,
        incarnation: 5,
        is_configured_master: true,
        is_master: false,
        has_had_complete_log: false,
    };
    let mut former = ElectionParticipant::new(me, 1_000, None);
    let entry = |group, change, master, master_run| ReplicaSetEntry {
        controller_id: group,
        revision: change,
        master,
        master_incarnation: master_run,
        ..ReplicaSetEntry::default()
    };
    for no_successor in [entry(1, 1, 0, 0), entry(1, 2, 1, 4)] {
        former.update_entry(no_successor);
        assert!(former.local_replica().is_configured_master);
    }
    for later in [entry(1, 3, 0, 9), entry(2, 1, 0, 0)] {
        former.update_entry(later);
        assert!(!former.local_replica().is_configured_master);
    }
}

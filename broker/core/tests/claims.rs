//! Which broker claims its replica set from a controller that does not know it.

use ringmq_core::elect::{Candidate, Entry, Me};

#[test]
fn a_former_master_claims_its_replica_set_only_until_it_has_a_successor() {
    let me = Me { replica: 1, run: 5, claims: true, leads: false, is_confirmed: false };
    let mut former = Candidate::new(me, 1_000, None);
    let entry = |group, change, master, master_run| Entry {
        group,
        change,
        master,
        master_run,
        ..Entry::default()
    };
    for no_successor in [entry(1, 1, 0, 0), entry(1, 2, 1, 4)] {
        former.learn(no_successor);
        assert!(former.me().claims);
    }
    for later in [entry(1, 3, 0, 9), entry(2, 1, 0, 0)] {
        former.learn(later);
        assert!(!former.me().claims);
    }
}

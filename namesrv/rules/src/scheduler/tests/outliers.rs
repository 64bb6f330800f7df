//! Masters that serve, but with a slow disk or a wrong clock.

use super::*;

const DAY_MS: i64 = 86_400_000;

/// A controller whose replicas' clocks are this far ahead of its own.
fn with_clocks(ahead_ms: [i64; 3]) -> TestController {
    let mut controller = TestController::new();
    for (heartbeat, ahead_ms) in controller.heartbeats.iter_mut().zip(ahead_ms) {
        (heartbeat.clock_ahead_ms, heartbeat.can_hand_over) = (Some(ahead_ms), true);
    }
    controller
}

fn replaces_master_within(controller: &mut TestController, ms: u64, online: &[u32]) -> bool {
    match controller.advance_until_action(ms, online) {
        None => false,
        Some(LeaderAction::Propose(CommandProposal {
            command: ControllerCommand::Call { leaving: Some(0), is_cut_off: false, .. },
            ..
        })) => true,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_master_whose_clock_is_the_outlier_hands_over() {
    for (clocks, hands_over) in [
        ([DAY_MS, 0, 0], true),
        ([-DAY_MS, 0, 0], true),
        // The name server shares the master's clock, which is ahead or right.
        ([0, -DAY_MS, -DAY_MS], true),
        ([0, DAY_MS, DAY_MS], false),
        ([DAY_MS, DAY_MS, DAY_MS], false),
        ([0, DAY_MS, 0], false),
    ] {
        let mut controller = with_clocks(clocks);
        assert!(!replaces_master_within(&mut controller, UNFIT_GRACE_MS, &[0, 1, 2]));
        let is_replaced = replaces_master_within(&mut controller, 500, &[0, 1, 2]);
        assert_eq!(is_replaced, hands_over, "{clocks:?}");
    }
}

#[test]
fn a_slow_master_hands_over_but_its_successor_does_not_follow_soon() {
    let mut controller = with_clocks([0; 3]);
    controller.heartbeats[0].is_disk_slow = true;
    assert!(!replaces_master_within(&mut controller, 5_000, &[0]), "nobody could take over");
    assert!(replaces_master_within(&mut controller, 100, &[0, 1, 2]));
    assert!(!replaces_master_within(&mut controller, UNFIT_GRACE_MS - 100, &[0, 1, 2]));
    assert!(replaces_master_within(&mut controller, 100, &[0, 1, 2]), "the request is repeated");

    // The last request was for the master of the previous epoch.
    controller.scheduler.slow_masters.insert("s".to_owned(), (0, controller.now_ms));
    assert!(!replaces_master_within(&mut controller, SLOW_MASTER_INTERVAL_MS - 100, &[0, 1, 2]));
    assert!(replaces_master_within(&mut controller, 100, &[0, 1, 2]));
}

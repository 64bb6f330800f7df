//! The command line beside a server that is older than the oldest release.

use super::mock_broker::start_mock_broker;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_test_kit::Cluster;

#[test]
fn an_older_broker_is_refused_with_its_name_and_the_remedy() {
    let old = start_mock_broker("old", 0, 1, |out, opcode, correlation| {
        FrameBuilder::new().error_response(out, opcode, correlation, Status::Internal, "served");
    });
    let cluster = Cluster::builder().broker("old").build();
    cluster.broker("old").set_flag("--advertise", old);
    cluster.start_all();

    let refusal = format!("broker old at {old} is older than 0.5.0: upgrade it to 0.5.0 first");
    cluster.cli("topic create orders --timeout 60s").fails_with(1, &refusal);
    cluster.cli("function ls --timeout 60s").fails_with(1, &refusal);
    let doctor = cluster.cli("doctor -o json --timeout 60s").output();
    assert!(doctor.code != Some(0) && doctor.text().contains(&refusal), "{doctor:?}");
}

//! Authentication, ACLs, quotas and TLS.

mod audit;
mod certificate_auth;
mod limits;
mod metrics_token;
mod quotas;
mod secret_files;
pub(crate) mod teams;
pub(crate) mod tls;
pub(crate) mod users;

use ringmq_test_kit::Cluster;

/// Starts these brokers with access control, and creates the administrator.
pub(crate) fn secured_cluster(brokers: &[&str]) -> Cluster {
    Cluster::builder().brokers(brokers).administrator().start()
}

/// Like [`secured_cluster`], with the broker `a`, which writes an audit log.
pub(crate) fn audited_cluster() -> Cluster {
    let cluster = Cluster::builder().broker("a").administrator().build();
    cluster.broker("a").set_flag("--audit-file", cluster.directory().join("audit").display());
    cluster.start_all();
    cluster
}

/// The audit log of an [`audited_cluster`].
pub(crate) fn audit_log(cluster: &Cluster) -> String {
    std::fs::read_to_string(cluster.directory().join("audit")).expect("the broker has created it")
}

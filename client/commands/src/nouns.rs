//! One function for each noun. None is async, so that its future is compiled in this crate.

use ringmq_args::{
    AclVerb, Bundle, ClusterVerb, DlqVerb, FunctionVerb, Global, GroupVerb, MessageVerb, TimerVerb,
    Top, TopicVerb, TrashVerb, TxVerb, UserVerb,
};
use ringmq_terminal::failure::Failure;

use crate::host_check::HostCheck;
use crate::with_client;

pub use crate::config::{run_set as config_set, run_show as config_show};
pub use crate::context::run as context;

/// Runs `ringmq doctor`.
pub fn doctor(check_host: HostCheck, global: &Global) -> Result<(), Failure> {
    with_client(crate::doctor::run(check_host, global))
}

/// Runs `ringmq bundle`.
pub fn bundle(args: &Bundle, check_host: HostCheck, global: &Global) -> Result<(), Failure> {
    with_client(crate::bundle::run(args, check_host, global))
}

/// Runs `ringmq top`.
pub fn top(args: &Top, global: &Global) -> Result<(), Failure> {
    with_client(crate::top::run(args, global))
}

/// Runs `ringmq cluster`.
pub fn cluster(args: &ClusterVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::cluster::run(args, global))
}

/// Runs `ringmq topic`.
pub fn topic(args: &TopicVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::topic::run(args, global))
}

/// Runs `ringmq message`.
pub fn message(args: &MessageVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::message::run(args, global))
}

/// Runs `ringmq dlq`.
pub fn dlq(args: &DlqVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::dlq::run(args, global))
}

/// Runs `ringmq timer`.
pub fn timer(args: &TimerVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::timer::run(args, global))
}

/// Runs `ringmq tx`.
pub fn tx(args: &TxVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::transaction::run(args, global))
}

/// Runs `ringmq trash`.
pub fn trash(args: &TrashVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::trash::run(args, global))
}

/// Runs `ringmq group`.
pub fn group(args: &GroupVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::group::run(args, global))
}

/// Runs `ringmq function`.
pub fn function(args: &FunctionVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::function::run(args, global))
}

/// Runs `ringmq user`.
pub fn user(args: &UserVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::user::run(args, global))
}

/// Runs `ringmq acl`.
pub fn acl(args: &AclVerb, global: &Global) -> Result<(), Failure> {
    with_client(crate::user::run_acl(args, global))
}

//! One function for each noun. None is async, so that its future is compiled in this crate.

use ringmq_args::{
    AclVerb, ApplyArgs, ClusterVerb, DlqVerb, FunctionVerb, GlobalOptions, GroupVerb, MessageVerb,
    SupportBundleArgs, TimerVerb, TopArgs, TopicVerb, TrashVerb, TxVerb, UserVerb,
};
use ringmq_terminal::failure::CommandError;

use crate::block_on_command;
use crate::host_check::HostCheck;

pub use crate::config::cluster::run_set as config_set_for_cluster;
pub use crate::config::{run_set as config_set, run_show as config_show};
pub use crate::context::run as context;

/// Runs `ringmq doctor`.
pub fn doctor(check_host: HostCheck, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::doctor::run(check_host, global))
}

/// Runs `ringmq bundle`.
pub fn bundle(
    args: &SupportBundleArgs,
    check_host: HostCheck,
    global: &GlobalOptions,
) -> Result<(), CommandError> {
    block_on_command(crate::bundle::run(args, check_host, global))
}

/// Runs `ringmq apply`.
pub fn apply(args: &ApplyArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::apply::run(args, global))
}

/// Runs `ringmq top`.
pub fn top(args: &TopArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::top::run(args, global))
}

/// Runs `ringmq cluster`.
pub fn cluster(args: &ClusterVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::cluster::run(args, global))
}

/// Runs `ringmq topic`.
pub fn topic(args: &TopicVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::topic::run(args, global))
}

/// Runs `ringmq message`.
pub fn message(args: &MessageVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::message::run(args, global))
}

/// Runs `ringmq dlq`.
pub fn dlq(args: &DlqVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::dlq::run(args, global))
}

/// Runs `ringmq timer`.
pub fn timer(args: &TimerVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::timer::run(args, global))
}

/// Runs `ringmq tx`.
pub fn tx(args: &TxVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::transaction::run(args, global))
}

/// Runs `ringmq trash`.
pub fn trash(args: &TrashVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::trash::run(args, global))
}

/// Runs `ringmq group`.
pub fn group(args: &GroupVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::group::run(args, global))
}

/// Runs `ringmq canary`.
pub fn canary(args: &ringmq_args::CanaryVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::canary::run(args, global))
}

/// Runs `ringmq function`.
pub fn function(args: &FunctionVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::function::run(args, global))
}

/// Runs `ringmq user`.
pub fn user(args: &UserVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::user::run(args, global))
}

/// Runs `ringmq acl`.
pub fn acl(args: &AclVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    block_on_command(crate::user::run_acl(args, global))
}

//! Arguments of `ringmq tx`.

use clap::{Args, Subcommand};
use ringmq::StoredMessageId;

use crate::values;

/// `tx`.
#[derive(Debug, Subcommand)]
pub enum TxVerb {
    /// List the open transactions, the oldest first
    Ls(TxListArgs),
    /// Show an open transaction and its message
    Show {
        /// Id of the transaction, from `tx ls`
        #[arg(value_parser = values::transaction_id)]
        id: StoredMessageId,
    },
    /// Commit transactions: deliver their messages
    Commit(TxResolveArgs),
    /// Roll back transactions: discard their messages
    Rollback(TxResolveArgs),
}

/// `tx ls`.
#[derive(Debug, Args)]
pub struct TxListArgs {
    /// Maximum number of transactions to show, the oldest ones
    #[arg(long, default_value = "100", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max: u32,
}

/// `tx commit` and `tx rollback`.
#[derive(Debug, Args)]
pub struct TxResolveArgs {
    /// Ids of transactions, from `tx ls`
    #[arg(required = true, value_name = "ID", value_parser = values::transaction_id)]
    pub ids: Vec<StoredMessageId>,
}

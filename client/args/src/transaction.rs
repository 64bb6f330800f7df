//! `tx`.

use clap::{Args, Subcommand};
use ringmq::StoredMessageId;

use crate::values;

/// `tx`.
#[derive(Debug, Subcommand)]
pub enum TxVerb {
    /// List the open transactions, the oldest first
    Ls(OpenTransactions),
    /// Show an open transaction and its message
    Show {
        /// Id of the transaction, from `tx ls`
        #[arg(value_parser = values::transaction)]
        id: StoredMessageId,
    },
    /// Commit transactions: deliver their messages
    Commit(TransactionIds),
    /// Roll back transactions: discard their messages
    Rollback(TransactionIds),
}

/// `tx ls`.
#[derive(Debug, Args)]
pub struct OpenTransactions {
    /// Maximum number of transactions to show, the oldest ones
    #[arg(long, default_value = "100", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max: u32,
}

/// `tx commit` and `tx rollback`.
#[derive(Debug, Args)]
pub struct TransactionIds {
    /// Ids of transactions, from `tx ls`
    #[arg(required = true, value_name = "ID", value_parser = values::transaction)]
    pub ids: Vec<StoredMessageId>,
}

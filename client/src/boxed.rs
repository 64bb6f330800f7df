//! Futures that are compiled once.
//!
//! rustc compiles an `async fn` in every crate that awaits it, with all that it awaits in turn, and a
//! future is as large as its largest branch. So what happens seldom or waits for the network anyway
//! (connecting, routes, rebalancing, administration) returns a [`BoxFuture`] and is not generic. The
//! paths of messages stay plain `async fn`, which allocate nothing.

pub(crate) use futures_util::future::BoxFuture;

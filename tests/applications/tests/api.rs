//! Lets one application use either the async or the blocking API, whose methods have equal names.
//!
//! With the blocking API no future is ever pending, so the application runs without a runtime.

use ringmq::blocking;

/// A handle of either the async or the blocking client API.
#[derive(Clone)]
pub(crate) enum Either<A, B> {
    Async(A),
    Blocking(B),
}

pub(crate) type EitherClient = Either<ringmq::Client, blocking::Client>;
pub(crate) type EitherProducer = Either<ringmq::Producer, blocking::Producer>;
pub(crate) type EitherDelivery = Either<ringmq::Delivery, blocking::Delivery>;
pub(crate) type EitherPushConsumer = Either<ringmq::PushConsumer, blocking::PushConsumer>;
pub(crate) type EitherPullConsumer = Either<ringmq::PullConsumer, blocking::PullConsumer>;
pub(crate) type EitherSimpleConsumer = Either<ringmq::SimpleConsumer, blocking::SimpleConsumer>;
pub(crate) type EitherReceived = Either<ringmq::Received, blocking::Received>;

/// Calls a method that waits in neither API.
macro_rules! immediate {
    ($either:expr, |$it:ident| $call:expr) => {
        match $either {
            Either::Async($it) => $call,
            Either::Blocking($it) => $call,
        }
    };
}

/// Calls a method that waits.
macro_rules! wait {
    ($either:expr, |$it:ident| $call:expr) => {
        match $either {
            Either::Async($it) => $call.await,
            Either::Blocking($it) => $call,
        }
    };
}

/// Calls a method that waits, and returns a type of its API.
macro_rules! open {
    ($either:expr, |$it:ident| $call:expr) => {
        match $either {
            Either::Async($it) => $call.await.map(Either::Async),
            Either::Blocking($it) => $call.map(Either::Blocking),
        }
    };
}

pub(crate) use {immediate, open, wait};

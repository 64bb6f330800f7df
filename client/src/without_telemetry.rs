//! Takes the place of `telemetry` in clients without the feature `opentelemetry`: there are no spans.

use crate::error::Result;
use crate::message::Message;
use crate::record::Record;
use std::future::Future;

#[derive(Default)]
pub(crate) struct SendSpan(());

impl SendSpan {
    pub(crate) fn begin(_: &mut [Message]) -> SendSpan {
        SendSpan(())
    }

    pub(crate) fn end<T>(&mut self, _: &Result<T>) {}
}

pub(crate) fn process<F: Future>(_: &Record, _: &str, listener: F) -> F {
    listener
}

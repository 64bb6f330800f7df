//! Tests of a broker process through its wire protocol.

mod bad_input;
mod serve;
mod wire;

//! SQL92 filters, against a model and against hostile input.

mod against_model;
mod hostile;
mod model;
mod parse_errors;
mod semantics;

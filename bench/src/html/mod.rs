//! `report.html`: one file that needs no network and no script.
//!
//! Invariants:
//! - everything is in the page: style, plots as SVG, tables;
//! - text from outside (parameters, names, errors) is escaped, by the template or by `svg::escape`;
//! - the page warns if results are unreliable: from a saturated generator or a debug build, or
//!   compared with old limits.

mod charts;
mod comparison;
mod lists;
mod page;
mod run;
mod svg;

pub use comparison::compare_page;
pub use run::run_page;

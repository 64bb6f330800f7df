//! The plots of a page.

pub(super) mod heat;
pub(super) mod percentiles;
pub(super) mod ratios;
pub(super) mod steps;
pub(super) mod time_series;

//! The repository itself: its examples, its imports and its manual.

mod examples;
mod files;
mod guarantees;
mod imports;

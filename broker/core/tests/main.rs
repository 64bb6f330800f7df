//! Tests of the shard as a whole, one file for each subject. They are one program, because each
//! program would compile the core again.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

mod again;
mod append_and_fetch;
mod beginnings;
mod catch_up;
mod claims;
mod clients;
mod crash_points;
mod definitions;
mod desk;
mod filters;
mod fixed;
mod full_disk;
mod functions;
mod isolation;
mod lag;
mod late;
mod latest;
mod lists;
mod live;
mod locks;
mod lookups;
mod offline;
mod pop;
mod readers;
mod repairs;
mod repeats;
mod replicas;
mod replies;
mod retries;
mod rules;
mod salvage;
mod scrub;
mod segments;
mod settings;
mod sharing;
mod stale_replicas;
mod tail_cache;
mod timers;
mod transactions;
mod unwanted;

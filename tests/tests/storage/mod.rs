//! The log on disk: corruption, retention and backups.

mod backup;
mod backup_faults;
mod backup_history;
mod cores;
mod corrupt_files;
mod host_costs;
mod lost_files;
mod object_store;
mod offset_jumps;
mod open_files;
mod readable_offsets;
mod retention;
mod salvage;
mod several_disks;
mod shard_counts;
mod staging;
mod support;

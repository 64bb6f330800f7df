//! The log on disk: crashes, corruption, retention, backups and released formats.

mod backup;
mod backup_faults;
mod backup_history;
mod cores;
mod corrupt_files;
mod host_costs;
mod kill_nine;
mod lost_files;
mod object_store;
mod offset_jumps;
mod open_files;
mod readable_offsets;
mod released_formats;
mod retention;
mod salvage;
mod several_disks;
mod shard_counts;
mod staging;
mod support;

//! The log on disk: crashes, corruption, retention, backups and released formats.

mod backup;
mod cores;
mod corrupt_files;
mod kill_nine;
mod lost_files;
mod readable_offsets;
mod retention;
mod salvage;
mod several_disks;
mod staging;
mod stored;

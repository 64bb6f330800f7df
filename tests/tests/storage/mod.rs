//! The log on disk: crashes, corruption, retention, backups and released formats.

mod backup;
mod cores;
mod corrupt_files;
mod kill_nine;
mod lost_files;
mod retention;
mod stored;

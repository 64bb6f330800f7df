//! Rules for the files of the repository. They need no server.

mod circles;
mod files;
mod guarantees;
mod imports;
mod links;
mod markdown;
mod safety;
mod steps;
mod translations;

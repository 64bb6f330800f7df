//! Several brokers and name servers, of which some are offline, frozen or at another address.

mod bad_input;
mod bad_luck;
mod crashes;
mod data_directories;
mod fields;
mod fixed_topics;
mod frozen;
mod groups;
mod growth;
mod growth_replay;
mod killed;
mod move_safety;
mod moves;
mod name_servers;
mod offline;
mod offline_topics;
mod outages;
mod peers;
mod queue_moves;
mod restored_moves;
mod retention;
mod topic_restore;
mod trash;

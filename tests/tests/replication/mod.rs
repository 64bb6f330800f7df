//! Replica sets: what is acknowledged survives its master.

mod candidates;
mod chaos;
mod corruption;
mod defaults;
mod handover;
mod learner;
mod learner_rate;
mod limping;
mod promotion;
pub(crate) mod replicas;
mod restored;
mod rolling_upgrade;
mod second_site;
mod settings;
mod slave_readers;
mod truncated;
mod waiting_pops;

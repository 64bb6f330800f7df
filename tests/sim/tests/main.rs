//! Seeds of single brokers, of replica sets and of clusters, and the planted bugs.

mod cluster;
mod learner;
mod limping;
mod operators;
mod replicas;
mod seeds;
mod simulation;

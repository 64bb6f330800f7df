//! Seeds of single brokers and of replica sets, and the planted bugs.

mod replicas;
mod simulation;

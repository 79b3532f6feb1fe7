//! Each rule as a scripted schedule on one engine: it holds in the real engine and fails with the mutant that weakens
//! it. Random schedules do not reach some of these races.

mod backlogs;
mod bench;
mod candidates;
mod changes;
mod delegations;
mod elections;
mod floor;
mod leases;
mod logs;
mod moves;
mod promises;
mod reads;
mod recoveries;
mod replicas;
mod roles;
mod stops;
mod transfers;
mod witnesses;

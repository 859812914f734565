//! What a cluster does by the clock: jobs, rebalancing and alerts.

mod alerts;
mod jobs;
mod problems;
mod rebalance;

//! What a cluster does by the clock: jobs, rebalancing and alerts.

pub(crate) mod alerts;
mod jobs;
mod rebalance;

//! Limits on retries and rates.

pub mod backoff;
pub mod token_bucket;

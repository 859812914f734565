//! Limits on retries, rates and shared resources.

pub mod backoff;
pub mod quota;
pub mod token_bucket;

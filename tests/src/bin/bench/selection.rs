//! The options that narrow a comparison to some of its rows, for example to profile one of them.

use std::num::NonZeroUsize;

use regex::Regex;

#[derive(Debug, clap::Args)]
#[command(
    next_help_heading = "Options of 'changes', 'ingress', 'https', 'networks' and 'orchestrators'"
)]
pub(crate) struct Selection {
    /// Only the ways whose names match, such as 'vxlan|swarm$'
    #[arg(long, value_name = "REGEX")]
    ways: Option<Regex>,
    /// Only the loads whose names match: new, kept, bulk; in 'https' idle, new, h1, h2; in 'changes' idle, serve, write
    #[arg(long, value_name = "REGEX")]
    loads: Option<Regex>,
    /// Number of measurements of each way; 'https' takes --rounds instead
    #[arg(long, default_value = "5")]
    samples: NonZeroUsize,
}

impl Selection {
    pub(crate) fn has_way(&self, name: &str) -> bool {
        self.ways.as_ref().is_none_or(|ways| ways.is_match(name))
    }

    pub(crate) fn has_load(&self, name: &str) -> bool {
        self.loads.as_ref().is_none_or(|loads| loads.is_match(name))
    }

    pub(crate) fn samples(&self) -> usize {
        self.samples.get()
    }
}

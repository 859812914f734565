//! The facts of this machine that appear in answers. They get names, so that a recording serves on another machine.
//! Only the true values are replaced, so a wrong one is still a difference.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use shoal_tests::lab::repository;

/// Texts and their replacements, in the order in which they are applied.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    paths: Vec<(String, &'static str)>,
    sizes: Vec<(String, &'static str)>,
}

impl Machine {
    /// Looks at this machine. `cluster` is the directory of the cluster that answers.
    pub fn this(cluster: &Path) -> Result<Self> {
        let cpus = rustix::thread::sched_getaffinity(None)?.count();
        let meminfo = fs::read_to_string("/proc/meminfo")?;
        let total = meminfo.split_whitespace().nth(1).context("no MemTotal")?;
        let memory = total.parse::<u64>()? * 1024;

        let paths = vec![
            (cluster.display().to_string(), "<cluster>"),
            (repository().display().to_string(), "<repository>"),
        ];
        let sizes = vec![
            (
                format!("Description.Resources.NanoCPUs = {cpus}000000000"),
                "Description.Resources.NanoCPUs = <cpus>",
            ),
            (format!("CPUs:  {cpus}"), "CPUs:  <cpus>"),
            (format!(" {cpus} {memory}"), " <cpus> <memory>"),
            (memory.to_string(), "<memory>"),
            (gibibytes(memory), "<memory>"),
        ];
        Ok(Self { paths, sizes })
    }

    /// Replaces directories. This comes before other rules, which might take a part of a path for an ID.
    pub fn name_paths(&self, text: &str) -> String {
        replace(&self.paths, text)
    }

    /// Replaces the numbers of processors and of bytes in a normalised line.
    pub fn name_sizes(&self, line: &str) -> String {
        replace(&self.sizes, line)
    }
}

fn replace(rules: &[(String, &str)], text: &str) -> String {
    let mut text = text.to_owned();
    for (value, name) in rules {
        text = text.replace(value, name);
    }
    text
}

/// Formats a size as Docker's client does, with four significant digits.
fn gibibytes(bytes: u64) -> String {
    let size = bytes as f64 / f64::from(1 << 30);
    let decimals = 4_usize.saturating_sub(size.trunc().to_string().len());
    let digits = format!("{size:.decimals$}");
    format!("{}GiB", digits.trim_end_matches('0').trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_four_significant_digits() {
        assert_eq!(gibibytes(25_273_536_512), "23.54GiB");
        assert_eq!(gibibytes(3 << 29), "1.5GiB");
        assert_eq!(gibibytes(100 << 30), "100GiB");
    }
}

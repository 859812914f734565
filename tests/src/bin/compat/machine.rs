//! The facts of this machine that appear in answers. They get names, so that a recording serves on another machine.
//! Only the true values are replaced, so a wrong one is still a difference.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use shoal_tests::lab::repository;
use shoal_tests::pack_image;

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

        // The demo image is compiled here, so its size depends on the compiler.
        let archive = fs::read(repository().join("target/demo/whoami.tar"))?;
        let image = pack_image::program_of(&archive)?.len();
        let megabytes = image as f64 / 1e6;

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
            (format!("Size = {image}"), "Size = <image size>"),
            (
                format!("ago  {}MB", significant(megabytes, 3)),
                "ago  <image size>",
            ),
            (
                format!("Images  1  1  {}MB", significant(megabytes, 4)),
                "Images  1  1  <image size>",
            ),
        ];
        Ok(Self { paths, sizes })
    }

    /// Replaces directories. This comes before other rules, which might take a part of a path for an ID.
    pub fn name_paths(&self, text: &str) -> String {
        replace(&self.paths, text)
    }

    /// Replaces the numbers of CPUs and of bytes in a normalised line.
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
    format!("{}GiB", significant(bytes as f64 / f64::from(1 << 30), 4))
}

fn significant(size: f64, digits: usize) -> String {
    let decimals = digits.saturating_sub(size.trunc().to_string().len());
    let text = format!("{size:.decimals$}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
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

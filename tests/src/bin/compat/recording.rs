//! Keeps the normalised answers of a real Docker Swarm, in one file for each script.
//!
//! What is printed depends on the client's version and on the kernel's features, so a recording is only used with the
//! setup that made it.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::script::{Record, Records};

#[derive(Debug, Serialize, Deserialize)]
struct Recording {
    /// What each of Docker's clients printed for `--version`, and the [`kind_of_machine`].
    setup: Vec<String>,
    records: Vec<Record>,
}

/// Returns the CPU and the features of the kernel that change Swarm's answers.
pub fn kind_of_machine() -> Vec<String> {
    let mut kind = vec![std::env::consts::ARCH.to_owned()];
    for (feature, path) in [
        ("cgroup v2", "/sys/fs/cgroup/cgroup.controllers"),
        ("ip_vs", "/proc/net/ip_vs"),
        ("AppArmor", "/sys/kernel/security/apparmor"),
    ] {
        if Path::new(path).exists() {
            kind.push(feature.to_owned());
        }
    }
    kind
}

/// Returns the recorded answers to these scripts, or `None` if they are of another setup.
pub fn read<'a>(
    dir: &Path,
    scripts: impl Iterator<Item = &'a String>,
    setup: &[String],
) -> Result<Option<Records>> {
    let mut records = Records::new();
    for name in scripts {
        let path = dir.join(format!("{name}.json"));
        let failed = || {
            format!(
                "failed to read {}; run scripts/compat --record",
                path.display()
            )
        };
        let text = fs::read(&path).with_context(failed)?;
        let recording: Recording = serde_json::from_slice(&text).with_context(failed)?;
        if recording.setup != setup {
            return Ok(None);
        }
        records.insert(name.clone(), recording.records);
    }
    Ok(Some(records))
}

/// Replaces the recordings of the scripts in `records`.
pub fn write(dir: &Path, records: &Records, setup: &[String]) -> Result<()> {
    fs::create_dir_all(dir)?;
    for (name, records) in records {
        let recording = Recording {
            setup: setup.to_vec(),
            records: records.clone(),
        };
        let path = dir.join(format!("{name}.json"));
        fs::write(&path, serde_json::to_string_pretty(&recording)? + "\n")
            .with_context(|| format!("failed to write {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recording_serves_only_the_setup_that_made_it() {
        let dir = tempfile::tempdir().unwrap();
        let record = Record {
            at: "n1 info".into(),
            lines: vec!["two\nlines".into()],
        };
        let records = Records::from([("script".to_owned(), vec![record])]);
        write(dir.path(), &records, &["28".into()]).unwrap();

        let with = |client: &str| read(dir.path(), records.keys(), &[client.into()]).unwrap();
        assert_eq!(with("28"), Some(records.clone()));
        assert_eq!(with("29"), None);
        assert!(read(dir.path(), ["other".to_owned()].iter(), &[]).is_err());
    }
}

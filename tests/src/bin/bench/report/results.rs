//! Keeps the figures of each step below `target/bench-report`.
//!
//! A run's directory is named by the digest of its facts, so other programs or another machine never find its results.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use shoal_tests::lab::repository;

use super::machine;
use super::plan::{PLAN, Step};
use super::render::{Facts, Figure, Values};

pub(super) struct Results {
    pub(super) dir: PathBuf,
    facts: Facts,
}

/// The file of a step that has succeeded.
#[derive(Serialize, Deserialize)]
struct Record {
    arguments: String,
    figures: Vec<Figure>,
}

impl Results {
    /// Opens the run with these facts, or begins it.
    pub(super) fn open(mut facts: Facts) -> Result<Self> {
        let digest = hex::encode(Sha256::digest(serde_json::to_vec(&facts)?));
        let dir = repository().join("target/bench-report").join(&digest[..12]);
        fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;

        // The programs do not know their commit. A later one that leaves them as they are continues the run.
        let commit = dir.join("commit");
        if !commit.exists() {
            fs::write(&commit, machine::commit()?)?;
        }
        facts.insert("commit", fs::read_to_string(&commit)?.trim().to_owned());
        Ok(Self { dir, facts })
    }

    /// Returns the figures of a step. Fails unless it was measured as the plan now says.
    pub(super) fn load(&self, step: &Step) -> Result<Vec<Figure>> {
        let record: Record = serde_json::from_slice(&fs::read(self.path(step))?)?;
        ensure!(record.arguments == step.arguments, "the plan has changed");
        Ok(record.figures)
    }

    pub(super) fn store(&self, step: &Step, figures: &[Figure]) -> Result<()> {
        let record = Record {
            arguments: step.arguments.to_owned(),
            figures: figures.to_vec(),
        };
        fs::write(self.path(step), serde_json::to_vec_pretty(&record)?)?;
        Ok(())
    }

    pub(super) fn forget(&self, step: &Step) -> Result<()> {
        let path = self.path(step);
        if path.exists() {
            fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Returns all that the tables show. Fails if a step has no results.
    pub(super) fn values(&self) -> Result<Values> {
        let mut figures = Vec::new();
        let mut missing = Vec::new();
        for step in PLAN {
            match self.load(step) {
                Ok(more) => figures.extend(more),
                Err(_) => missing.push(step.name),
            }
        }

        ensure!(
            missing.is_empty(),
            "these programs have no results for {}: run scripts/bench report",
            missing.join(", ")
        );
        Ok(Values {
            facts: self.facts.clone(),
            figures,
        })
    }

    fn path(&self, step: &Step) -> PathBuf {
        self.dir.join(format!("{}.json", step.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_count_only_for_the_step_as_it_was_measured() {
        let dir = tempfile::tempdir().unwrap();
        let results = Results {
            dir: dir.path().to_owned(),
            facts: Facts::new(),
        };
        let step = &PLAN[0];
        let changed = Step {
            arguments: "other",
            ..*step
        };

        results.store(step, &[]).unwrap();
        assert!(results.load(step).is_ok());
        assert!(results.load(&changed).is_err());
        assert!(results.values().is_err(), "the other steps are missing");

        results.forget(step).unwrap();
        assert!(results.load(step).is_err());
    }
}

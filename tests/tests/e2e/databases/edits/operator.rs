//! Deploys the edits of one stack while a client writes rows, and judges each by the nodes' disks.
//!
//! The judge uses none of the cluster's records. It finds the directory that a server sees by a file which it writes
//! there, a second writer by a lock on that directory, and the rows by asking the server.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use shoal_tests::lab::{Lab, repository};
use shoal_tests::shoal::{self, Output, Shoal};
use shoal_tests::wait::wait_for;

use super::file::File;
use crate::WAIT;

const COMMAND_WAIT: Duration = Duration::from_secs(120);

/// The client's pause between two rows, which leaves the CPUs to the cluster.
const ROW_INTERVAL: Duration = Duration::from_millis(400);

/// The server of a stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Postgres,
    /// Keeps its rows in a file, and starts at once.
    File,
}

/// What the operator does next.
#[derive(Debug, Clone)]
pub(super) enum Step {
    Deploy(File, Vec<&'static str>),
    Rollback,
    /// Prunes volumes while the service has no task.
    PruneWhileStopped,
    Move(usize),
}

/// What became of the rows in a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Kept,
    /// They are out of view, and a message has said where they are.
    Announced,
    /// They were in the container alone.
    NeverStored,
}

pub(super) struct Operator<'a> {
    lab: &'a Lab,
    shoal: Shoal,
    stack: String,
    program: Program,
    directory: tempfile::TempDir,
    pub(super) file: File,
    /// The file to which a rollback returns.
    previous: Option<File>,
    /// The acknowledged rows that are to be in view.
    rows: BTreeSet<u32>,
    last_row: u32,
    /// All that the last step has printed.
    pub(super) said: String,
}

impl<'a> Operator<'a> {
    pub(super) fn start(lab: &'a Lab, stack: &str, program: Program, file: File) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        for name in ["project", "a", "b"] {
            fs::create_dir(directory.path().join(name))?;
        }
        let script = repository().join("tests/stacks/database/edited.sh");
        fs::copy(script, directory.path().join("project/server.sh"))?;
        // The image has the libraries of this program, but not the program.
        fs::copy("/usr/bin/flock", directory.path().join("project/flock"))?;

        let mut operator = Self {
            lab,
            shoal: lab.node(1).shoal(),
            stack: stack.to_owned(),
            program,
            directory,
            file: file.clone(),
            previous: None,
            rows: BTreeSet::new(),
            last_row: 0,
            said: String::new(),
        };
        operator.deploy(&file, &[])?.success()?;
        operator.visible_rows()?;
        Ok(operator)
    }

    pub(super) fn draw(&self, random: &mut StdRng) -> Step {
        match random.random_range(0..10) {
            0 if self.previous.is_some() => Step::Rollback,
            1 if random.random_bool(0.5) => Step::PruneWhileStopped,
            1 => Step::Move(random.random_range(1..=3)),
            _ => {
                let mut flags = vec!["--prune", "--migrate-data"];
                flags.retain(|_| random.random_bool(0.5));
                if !flags.contains(&"--migrate-data") && random.random_bool(0.7) {
                    flags.push("--migrate-data=false");
                }
                Step::Deploy(self.file.edited(random), flags)
            }
        }
    }

    /// Performs a step, and fails if it has caused a second writer or has hidden rows without a word.
    pub(super) fn judge(&mut self, step: &Step) -> Result<Outcome> {
        let before = self.file.clone();
        let seen = self.find_directory()?;
        self.while_writing(step)?;
        let context = format!(
            "stack {}, from {before:?} by {step:?}:\n{}",
            self.stack, self.said
        );

        // Whatever a user prunes afterwards, the directory has to stay.
        self.shoal.ok(&["volume", "prune", "-af"])?;
        let visible = self.visible_rows().context(context.clone())?;
        let second_writers = self.take_second_writers()?;
        let has_replicas = before.replicas > 1 || self.file.replicas > 1;
        ensure!(
            second_writers.is_empty() || has_replicas,
            "two writers: {second_writers}in {context}"
        );

        let hidden = self.rows.difference(&visible).count();
        self.rows = visible;
        let Some(seen) = seen.filter(|_| hidden > 0) else {
            return Ok(if hidden == 0 {
                Outcome::Kept
            } else {
                Outcome::NeverStored
            });
        };

        let is_unasked =
            matches!(step, Step::Deploy(_, flags) if !flags.contains(&"--migrate-data=false"));
        // Only the deployment's end can tell that a new image declares no volume.
        let has_other_image =
            matches!(step, Step::Deploy(file, _) if file.declares_volume != before.declares_volume);
        ensure!(
            !is_unasked || has_other_image,
            "{hidden} rows are out of view without the user's word, in {context}"
        );

        let name = storage_name(&seen);
        let mut words = self
            .said
            .lines()
            .filter(|line| !line.contains("ing service ") && !line.starts_with("  "));
        ensure!(
            words.any(|line| line.split([' ', ',', ';']).any(|word| word == name)),
            "{hidden} rows are out of view, and nothing names {name}, in {context}"
        );
        ensure!(seen.join("lock").exists(), "{name} is gone, in {context}");
        Ok(Outcome::Announced)
    }

    /// Performs a step while a client adds rows through the present service.
    fn while_writing(&mut self, step: &Step) -> Result<()> {
        let client = self.client();
        let mut row = self.last_row;
        let is_done = AtomicBool::new(false);
        ensure!(client.insert(row), "the server takes no row");
        self.rows.insert(row);

        let (result, acknowledged) = std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let mut acknowledged = Vec::new();
                while !is_done.load(Ordering::Relaxed) {
                    row += 1;
                    acknowledged.extend(client.insert(row).then_some(row));
                    std::thread::sleep(ROW_INTERVAL);
                }
                acknowledged
            });
            let result = self.perform(step);
            is_done.store(true, Ordering::Relaxed);
            (result, writer.join().expect("the writer does not panic"))
        });

        self.last_row = row + 1;
        self.rows.extend(acknowledged);
        result
    }

    fn perform(&mut self, step: &Step) -> Result<()> {
        self.said.clear();
        let stack = self.stack.clone();
        let service = format!("{stack}_{}", self.file.service);
        match step {
            Step::Deploy(file, flags) => {
                let current = self.file.clone();
                if self.deploy(file, flags)?.code == 0 {
                    self.previous = Some(std::mem::replace(&mut self.file, file.clone()));
                } else {
                    // The operator undoes an edit that was refused, or with which the service could not start.
                    self.previous = None;
                    let mut flags = flags.clone();
                    flags.retain(|flag| !flag.starts_with("--migrate-data"));
                    flags.push("--migrate-data=false");
                    self.deploy(&current, &flags)?.success()?;
                }
            }
            Step::Rollback => {
                self.run(&["stack", "rollback", "-q", &stack])?.success()?;
                self.file = self.previous.take().context("nothing to roll back to")?;
            }
            Step::PruneWhileStopped => {
                self.run(&["service", "scale", &format!("{service}=0")])?
                    .success()?;
                self.run(&["volume", "prune", "-af"])?.success()?;
                let replicas = format!("{service}={}", self.file.replicas);
                self.run(&["service", "scale", &replicas])?.success()?;
            }
            // A move may be refused, as for a constraint.
            Step::Move(node) => {
                drop(self.run(&["service", "move", "-q", &service, &format!("n{node}")])?)
            }
        }
        Ok(())
    }

    fn deploy(&mut self, file: &File, flags: &[&str]) -> Result<Output> {
        let program = match self.program {
            Program::Postgres => "postgres",
            Program::File => "file",
        };
        let text = file.render(&self.stack, self.directory.path(), program);
        fs::write(self.directory.path().join("project/compose.yml"), text)?;

        let stack = self.stack.clone();
        let command = [
            "stack",
            "deploy",
            "-q",
            "--resolve-image",
            "never",
            "--timeout",
            "40s",
            &stack,
        ];
        self.run(&[&command, flags].concat())
    }

    fn run(&mut self, args: &[&str]) -> Result<Output> {
        let mut command = self.shoal.command(args);
        command.current_dir(self.directory.path().join("project"));
        let output = shoal::run(command, COMMAND_WAIT)?;
        self.said += &format!("{}{}", output.stdout, output.stderr);
        ensure!(
            output.code >= 0,
            "stack {}: {args:?} hangs: {}",
            self.stack,
            self.said
        );
        Ok(output)
    }

    fn client(&self) -> Client {
        Client {
            shoal: self.shoal.clone(),
            task: format!("{}_{}.1", self.stack, self.file.service),
            program: self.program,
        }
    }

    fn visible_rows(&self) -> Result<BTreeSet<u32>> {
        let client = self.client();
        let (rows, _) = wait_for("the server answers", WAIT, || client.rows().map(Some))?;
        Ok(rows)
    }

    /// Returns all directories of the nodes that a server could have its data in.
    fn directories(&self) -> Result<Vec<PathBuf>> {
        let mut all = vec![
            self.directory.path().join("a"),
            self.directory.path().join("b"),
        ];
        for node in self.lab.nodes() {
            for entry in fs::read_dir(node.data_dir().join("volumes"))? {
                let entry = entry?;
                if entry
                    .file_name()
                    .to_string_lossy()
                    .starts_with(&format!("{}_", self.stack))
                {
                    all.push(entry.path().join("_data"));
                }
            }
        }
        Ok(all)
    }

    /// Returns the directory of a node that the server sees; `None` if its data are in its container.
    fn find_directory(&self) -> Result<Option<PathBuf>> {
        let mark = format!("seen-{}", self.last_row);
        self.client().script(&format!("touch $DATA/{mark}"))?;
        Ok(self
            .directories()?
            .into_iter()
            .find(|it| it.join(&mark).exists()))
    }

    fn take_second_writers(&self) -> Result<String> {
        let mut writers = String::new();
        for note in self.directories()?.iter().map(|it| it.join("twice")) {
            if let Ok(names) = fs::read_to_string(&note) {
                writers += &format!("{}: {names}", note.display());
                fs::remove_file(note)?;
            }
        }
        Ok(writers)
    }
}

/// Returns the name by which a user knows a directory: that of its volume, or its path.
fn storage_name(directory: &Path) -> String {
    match directory.parent().and_then(Path::file_name) {
        Some(volume) if directory.ends_with("_data") => volume.to_string_lossy().into_owned(),
        Some(_) | None => directory.display().to_string(),
    }
}

/// A client of the first replica.
struct Client {
    shoal: Shoal,
    task: String,
    program: Program,
}

impl Client {
    fn script(&self, script: &str) -> Result<String> {
        self.shoal.ok(&["exec", &self.task, "sh", "-ec", script])
    }

    fn sql(&self, statement: &str) -> Result<String> {
        self.script(&format!(
            "psql -h /tmp -U app -d postgres -Atc '{statement}'"
        ))
    }

    /// Returns true if the server has acknowledged a row.
    fn insert(&self, row: u32) -> bool {
        match self.program {
            Program::Postgres => self.sql(&format!("insert into rows values({row})")).is_ok(),
            Program::File => self.script(&format!("echo {row} >>$DATA/rows")).is_ok(),
        }
    }

    fn rows(&self) -> Result<BTreeSet<u32>> {
        let text = match self.program {
            Program::Postgres => self.sql("select id from rows")?,
            Program::File => self.script("cat $DATA/rows")?,
        };
        Ok(text.lines().map(str::parse).collect::<Result<_, _>>()?)
    }
}

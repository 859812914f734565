//! `scripts/bench report`: measures a fixed plan, and writes the tables of docs/benchmarks.md and the README.
//!
//! Each benchmark runs in a process of its own.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use shoal_tests::lab::{bin_dir, repository};

use crate::LabArgs;
use plan::{PLAN, Step};
use render::Figure;
use results::Results;

mod machine;
mod plan;
mod render;
mod results;

/// Each page with the template of its tables. Templates are read at run time, so a change of words needs no build.
const PAGES: [(&str, &str); 2] = [
    ("docs/benchmarks.md", "benchmarks.template"),
    ("README.md", "readme.template"),
];
const TEMPLATES: &str = "tests/src/bin/bench/report";

#[derive(Debug, clap::Args)]
#[group(id = "report")]
#[command(next_help_heading = "Options of 'report'")]
pub(crate) struct Options {
    /// Measure only these steps, even if they have results, and write no page
    #[arg(long, value_delimiter = ',', value_parser = step_names())]
    step: Vec<String>,
    /// Write the pages from the results that are there, without measuring
    #[arg(long, conflicts_with = "step")]
    write_only: bool,
}

fn step_names() -> PossibleValuesParser {
    PossibleValuesParser::new(PLAN.iter().map(|step| step.name))
}

pub(crate) fn report(lab: &LabArgs, options: &Options) -> Result<()> {
    let current = bin_dir()?;
    machine::check_tools()?;
    let results = Results::open(machine::facts(&current)?)?;
    eprintln!("results are in {}", results.dir.display());

    let mut steps: Vec<&Step> = PLAN.iter().collect();
    if options.step.is_empty() {
        steps.retain(|step| results.load(step).is_err());
    } else {
        steps.retain(|step| options.step.iter().any(|name| name == step.name));
    }

    if !options.write_only && !steps.is_empty() {
        machine::prepare()?;
        let run = Run {
            lab,
            current: &current,
            results: &results,
        };
        run.measure_all(&steps)?;
    }

    if options.step.is_empty() {
        write_pages(&results)?;
    }
    Ok(())
}

struct Run<'a> {
    lab: &'a LabArgs,
    current: &'a Path,
    results: &'a Results,
}

impl Run<'_> {
    /// Measures the steps in turn. One that fails does not stop the others.
    fn measure_all(&self, steps: &[&Step]) -> Result<()> {
        let mut failed = Vec::new();
        for (index, step) in steps.iter().enumerate() {
            let left: f64 = steps[index..].iter().map(|step| step.minutes).sum();
            eprintln!("=== {} (about {left:.0} minutes are left)", step.name);

            let start = Instant::now();
            match self.measure(step) {
                Ok(()) => eprintln!("=== {} took {:.0?}", step.name, start.elapsed()),
                Err(error) => {
                    eprintln!("=== {} failed: {error:#}", step.name);
                    failed.push(step.name);
                }
            }
        }

        ensure!(
            failed.is_empty(),
            "failed to measure {}: run the command again, the other results are kept",
            failed.join(", ")
        );
        Ok(())
    }

    fn measure(&self, step: &Step) -> Result<()> {
        self.results.forget(step)?;

        let figures = self.bench(step)?;
        self.results.store(step, &figures)?;

        for Figure {
            name,
            value,
            unit,
            n,
        } in &figures
        {
            println!("{name:<56} {value:>12.3} {unit:<12} n={n}");
        }
        Ok(())
    }

    /// Runs one benchmark. Its output stays in files with the name of the step.
    fn bench(&self, step: &Step) -> Result<Vec<Figure>> {
        // The step before may have died without removing its cluster.
        let removed = self.command()?.arg("--down").status()?;
        ensure!(removed.success(), "failed to remove an earlier cluster");
        machine::wait_quiet()?;

        let output = self.results.dir.join(format!("{}.out", step.name));
        let log = output.with_extension("log");
        let status = self
            .command()?
            .args(step.arguments.split(' '))
            .env("SHOAL_BIN_DIR", self.current)
            .stdout(File::create(&output)?)
            .stderr(File::create(&log)?)
            .status()?;
        ensure!(status.success(), "{status}: see {}", log.display());

        let printed = fs::read_to_string(&output)?;
        printed
            .lines()
            .filter(|line| line.starts_with('{'))
            .map(|line| serde_json::from_str::<Figure>(line).with_context(|| line.to_owned()))
            .collect()
    }

    /// Returns a command for this program that ends when this process does.
    fn command(&self) -> Result<Command> {
        let mut command = Command::new("setpriv");
        command
            .arg("--pdeathsig=KILL")
            .arg(std::env::current_exe()?)
            .args(["--format=json", "--dir"])
            .arg(&self.lab.dir)
            .envs(plan::ENVIRONMENT);
        Ok(command)
    }
}

/// Writes the tables beside the results, and then into the pages. No page changes unless all are complete.
fn write_pages(results: &Results) -> Result<()> {
    let root = repository();
    let values = results.values()?;

    let mut tables = Vec::new();
    for (_, name) in PAGES {
        let template = fs::read_to_string(root.join(TEMPLATES).join(name)).context(name)?;
        tables.push(values.fill(&template).context(name)?);
    }
    let copy = results.dir.join("tables.md");
    fs::write(&copy, tables.join("\n"))?;
    eprintln!("wrote {}", copy.display());

    if cfg!(debug_assertions) {
        eprintln!("this build is not optimised, so the pages stay as they are");
        return Ok(());
    }

    let mut pages = Vec::new();
    for ((name, _), tables) in PAGES.into_iter().zip(&tables) {
        let page = fs::read_to_string(root.join(name)).context(name)?;
        pages.push((name, render::splice(&page, tables).context(name)?));
    }
    for (name, page) in pages {
        fs::write(root.join(name), page).context(name)?;
        eprintln!("wrote {name}");
    }
    Ok(())
}

//! An operator edits the Compose file of a database and deploys it with the real client.
//!
//! No edit may give the data a second writer that was not asked for, or take a row out of view without a message that
//! says where it is. `SHOAL_SEED` and `SHOAL_EDITS` choose other and longer runs.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use shoal_tests::database::PACKAGES;
use shoal_tests::lab::{Lab, debian_image};
use shoal_tests::shoal::run;

use self::file::{DECLARING_IMAGE, File, Storage};
use self::operator::{Operator, Outcome, Program, Step};
use crate::{WAIT, check, formed, seed};

mod file;
mod operator;

/// Loads the image of the databases, and a version of it that declares `/data` as a volume.
fn load_images(lab: &Lab) -> Result<()> {
    lab.load_packages(PACKAGES[0], &PACKAGES[1..])?;
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let tar = |args: &[&str]| {
        let mut command = Command::new("tar");
        command.args(args).current_dir(directory.path());
        run(command, WAIT)?.success()
    };
    tar(&["-xf", &debian_image(PACKAGES[0], &PACKAGES[1..])?])?;

    let mut manifest: Value = serde_json::from_slice(&fs::read(path("manifest.json"))?)?;
    let config = manifest[0]["Config"].as_str().context("no configuration")?;
    let mut config: Value = serde_json::from_slice(&fs::read(path(config))?)?;
    config["config"]["Volumes"] = json!({"/data": {}});
    manifest[0]["Config"] = json!("declaring.json");
    manifest[0]["RepoTags"] = json!([DECLARING_IMAGE]);
    fs::write(path("declaring.json"), config.to_string())?;
    fs::write(path("manifest.json"), manifest.to_string())?;

    let layers = manifest[0]["Layers"].as_array().context("no layers")?;
    let layers: Vec<&str> = layers.iter().filter_map(Value::as_str).collect();
    tar(&[
        &["-cf", "image.tar", "manifest.json", "declaring.json"],
        &layers[..],
    ]
    .concat())?;
    let archive = path("image.tar").to_string_lossy().into_owned();
    let load = ["image", "load", "--all", "-i", &archive];
    lab.node(1)
        .shoal()
        .run_within(&load, WAIT * 3)?
        .success()
        .map(drop)
}

/// Runs `work` for several stacks at once, and fails with the errors of all.
fn for_stacks(count: u64, work: impl Fn(&Lab, u64) -> Result<()> + Sync) -> Result<()> {
    let cluster = formed(3)?;
    let lab: &Lab = &cluster;
    let result = load_images(lab).and_then(|()| {
        let work = &work;
        let errors: Vec<String> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..count)
                .map(|number| scope.spawn(move || work(lab, number)))
                .collect();
            let results = threads
                .into_iter()
                .map(|thread| thread.join().expect("no operator panics"));
            results
                .filter_map(|result| Some(format!("{:#}", result.err()?)))
                .collect()
        });
        if !errors.is_empty() {
            bail!(errors.join("\n\n"));
        }
        Ok(())
    });
    check(lab, result)
}

fn edit_at_random(program: Program, stacks: u64) -> Result<()> {
    let seed = seed()?;
    let edits: usize = std::env::var("SHOAL_EDITS").map_or(Ok(30), |count| count.parse())?;
    println!("repeat with SHOAL_SEED={seed}");

    for_stacks(stacks, |lab, number| {
        let random = &mut StdRng::seed_from_u64(seed * 100 + number);
        let mut operator =
            Operator::start(lab, &format!("s{number}"), program, File::draw(random))?;
        let mut outcomes: BTreeMap<Outcome, usize> = BTreeMap::new();
        for _ in 0..edits {
            let step = operator.draw(random);
            *outcomes.entry(operator.judge(&step)?).or_default() += 1;
        }
        println!("s{number}: {outcomes:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn random_edits_neither_corrupt_nor_hide_data() -> Result<()> {
    edit_at_random(Program::File, 4)
}

#[test]
#[ignore = "needs root"]
fn postgres_goes_through_thirty_random_edits() -> Result<()> {
    edit_at_random(Program::Postgres, 1)
}

/// Performs a step, and checks what became of the rows and a part of what it has printed.
fn expect(operator: &mut Operator<'_>, step: &Step, outcome: Outcome, text: &str) -> Result<()> {
    let found = operator.judge(step)?;
    ensure!(
        found == outcome && operator.said.contains(text),
        "{step:?}: {found:?}, expected {outcome:?} and '{text}': {}",
        operator.said
    );
    Ok(())
}

fn edit(operator: &Operator<'_>, flags: &[&'static str], change: impl FnOnce(&mut File)) -> Step {
    let mut file = operator.file.clone();
    file.version += 1;
    change(&mut file);
    Step::Deploy(file, flags.to_vec())
}

/// Takes a database through the edits that keep its rows in view, and through one that does not.
fn keep_rows(lab: &Lab, stack: &str, storage: Storage) -> Result<()> {
    let operator = &mut Operator::start(lab, stack, Program::File, File::new(storage))?;

    let step = edit(operator, &[], |file| file.starts_first = true);
    expect(operator, &step, Outcome::Kept, "is updated stop-first")?;
    expect(operator, &Step::PruneWhileStopped, Outcome::Kept, "")?;
    for node in [2, 3] {
        expect(operator, &Step::Move(node), Outcome::Kept, "")?;
    }

    let step = edit(operator, &["--migrate-data"], |file| file.service = "pg");
    expect(
        operator,
        &step,
        Outcome::Kept,
        "has left the file and is stopped",
    )?;
    let step = edit(operator, &["--prune"], |file| file.service = "main");
    expect(operator, &step, Outcome::Kept, "")?;
    expect(operator, &Step::Rollback, Outcome::Kept, "")?;

    let renamed = |file: &mut File| file.storage = Storage::Named("two");
    let step = edit(operator, &[], renamed);
    expect(operator, &step, Outcome::Kept, "pass --migrate-data")?;
    let step = edit(operator, &["--migrate-data=false"], renamed);
    expect(
        operator,
        &step,
        Outcome::Announced,
        "its current data stays in",
    )?;
    expect(operator, &Step::Rollback, Outcome::Announced, "")?;
    let step = edit(operator, &["--migrate-data"], renamed);
    expect(
        operator,
        &step,
        Outcome::Kept,
        "whose present files are set aside",
    )
}

#[test]
#[ignore = "needs root"]
fn each_kind_of_storage_follows_its_service() -> Result<()> {
    let kinds = [
        Storage::Anonymous,
        Storage::PerSlot,
        Storage::Host("a"),
        Storage::Relative,
    ];
    for_stacks(4, |lab, number| {
        keep_rows(lab, &format!("s{number}"), kinds[number as usize])
    })
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_database_keeps_its_rows_through_edits_of_its_file() -> Result<()> {
        let kinds = [Storage::Named("one"), Storage::OfImage];
        for_stacks(2, |lab, number| {
            keep_rows(lab, &format!("s{number}"), kinds[number as usize])
        })
    }
}

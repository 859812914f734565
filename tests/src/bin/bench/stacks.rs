//! Measures how the work of three peers grows with the number of their stacks.

use std::time::Duration;

use anyhow::Result;
use shoal_tests::fleet;
use shoal_tests::lab::{Guard, Lab, LabConfig};

use super::idle::{Cost, SETTLE, cpu_seconds};
use super::{LabArgs, Printer, median};

const FEW: usize = 5;
const MANY: usize = 50;
/// Time over which idle cost is averaged. It includes one replication cycle of each standby.
const WINDOW: Duration = Duration::from_secs(60);
const UPDATES: usize = 5;

/// Measures the idle cost and the cost of an update with few stacks, and then with many.
pub(crate) fn stacks(printer: &Printer, args: &LabArgs) -> Result<()> {
    let lab = Guard(Lab::create(LabConfig::new(&args.dir, 3, args.driver)?)?);
    lab.form()?;
    lab.load_image()?;

    let mut with_few = None;
    for added in [0..FEW, FEW..MANY] {
        let name = format!("stacks-{}", added.end);
        fleet::deploy(&lab, added)?;
        std::thread::sleep(SETTLE);
        Cost::of(&lab, WINDOW)?.print(printer, &name);

        let costs: Vec<f64> = (0..UPDATES)
            .map(|stack| update(&lab, stack))
            .collect::<Result<_>>()?;
        printer.against(
            "5 stacks",
            &format!("{name}-update"),
            median(&costs),
            "CPU s",
            UPDATES,
            with_few,
        );
        with_few = Some(median(&costs));
    }
    Ok(())
}

/// Replaces the task of one site. Returns the CPU time that all daemons have used meanwhile.
fn update(lab: &Lab, stack: usize) -> Result<f64> {
    let before = cpu_seconds(lab)?;
    lab.node(1)
        .shoal()
        .ok(&["service", "update", "--force", &format!("shop{stack}_web")])?;
    Ok(cpu_seconds(lab)? - before)
}

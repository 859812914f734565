//! The cost of a round for the same changes in a volume, and in one of ten times its size.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use regex::Regex;
use shoal_protocol::docker_api::StandbyStatus;
use shoal_tests::lab::Lab;
use shoal_tests::standby::{copies, daemon_counter, read_bytes, wait_for_copies};
use shoal_tests::wait::wait_for;

use super::{WAIT, cluster_on, setting};
use crate::{LabArgs, Printer};

const ROUNDS: usize = 5;

/// The figures of a volume, each with its unit.
const FIGURES: [(&str, &str); 4] = [
    ("pause", "ms"),
    ("read", "MB"),
    ("sent", "kB"),
    ("memory", "MB"),
];

/// A volume with files that never change, and one in which ten pages change each second.
#[derive(Clone, Copy)]
struct Volume {
    files: u64,
    busy_megabytes: u64,
}

pub(crate) fn rounds(printer: &Printer, args: &LabArgs, only: Option<&Regex>) -> Result<()> {
    let many = [20_000, 200_000].map(|files| Volume {
        files,
        busy_megabytes: 1,
    });
    let large = [300, 3000].map(|busy_megabytes| Volume {
        files: 0,
        busy_megabytes,
    });

    let is_chosen = |volume: &Volume| only.is_none_or(|pattern| pattern.is_match(&volume.name()));
    let many: Vec<Volume> = many.into_iter().filter(is_chosen).collect();
    let large: Vec<Volume> = large.into_iter().filter(is_chosen).collect();
    ensure!(
        !many.is_empty() || !large.is_empty(),
        "no volume matches --volumes: see --help for their names"
    );

    for kind in setting("SHOAL_STANDBY_FS", "ext4,xfs").split(',') {
        compare(printer, args, kind, &many)?;
        compare(printer, args, kind, &large)?;
    }
    Ok(())
}

fn compare(printer: &Printer, args: &LabArgs, kind: &str, volumes: &[Volume]) -> Result<()> {
    let mut tenth: Option<[f64; 4]> = None;
    for &volume in volumes {
        let lab = cluster_on(args, kind, volume.busy_megabytes)?;
        let values = start(&lab.0, volume).and_then(|()| measure(&lab.0));
        let values = values.inspect_err(|_| lab.print_logs())?;

        for (index, (figure, unit)) in FIGURES.into_iter().enumerate() {
            let name = format!("round-{kind}-{}-{figure}", volume.name());
            let peer = tenth.map(|values| values[index]);
            printer.against(
                "a tenth of the data",
                &name,
                values[index],
                unit,
                ROUNDS,
                peer,
            );
        }
        tenth = Some(values);
    }
    Ok(())
}

impl Volume {
    fn name(self) -> String {
        match self.files {
            0 => format!("{}mb", self.busy_megabytes),
            files => format!("{files}-files"),
        }
    }

    fn fill(self, data: &Path) -> Result<()> {
        for number in 0..self.files {
            let directory = data.join((number / 200).to_string());
            fs::create_dir_all(&directory)?;
            fs::write(
                directory.join(format!("upload-{number}.jpg")),
                number.to_string(),
            )?;
        }

        let mut busy = File::create(data.join("busy"))?;
        let megabyte = vec![1; 1_000_000];
        (0..self.busy_megabytes).try_for_each(|_| busy.write_all(&megabyte))?;
        Ok(rustix::fs::syncfs(&busy)?)
    }
}

/// Starts the writer on n2, and waits until its standby has all.
fn start(lab: &Lab, volume: Volume) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = lab.load_packages("rounds", &[])?;
    shoal.ok(&["volume", "create", "--node", "n2", "db"])?;
    volume.fill(&lab.node(2).data_dir().join("volumes/db/_data"))?;

    let pages = volume.busy_megabytes * 1_000_000 / 4096;
    let script = format!(
        "while busybox usleep 100000; do busybox dd if=/dev/urandom of=/data/busy bs=4096 count=1 conv=notrunc,fsync \
         seek=$(((RANDOM * 32768 + RANDOM) % {pages})) 2>/dev/null; done"
    );
    let create = format!(
        "service create -d --name db --standby 5s --label shoal.standby.max-pause=1m --label shoal.node=n2 \
         --constraint node.hostname!=n1 --mount source=db,target=/data {image} sh -c"
    );
    shoal.ok(&Vec::from_iter(create.split(' ').chain([script.as_str()])))?;
    (0..2).try_for_each(|_| wait_for_copies(lab, 1, WAIT).map(drop))
}

/// Returns the [`FIGURES`]: the medians of the rounds, and the most memory that the primary's daemon has ever had
/// beside its program.
fn measure(lab: &Lab) -> Result<[f64; 4]> {
    let primary = lab.node(2);
    let mut rounds: Vec<[f64; 3]> = Vec::new();
    for _ in 0..ROUNDS {
        let before = read_bytes(primary)?;
        let copy = next_round(lab)?;
        let read = read_bytes(primary)? - before;
        rounds.push([
            copy.pause_ms as f64,
            read as f64 / 1e6,
            copy.sent_bytes as f64 / 1e3,
        ]);
    }

    let [pause, read, sent] = [0, 1, 2].map(|index| {
        rounds.sort_by(|one, other| one[index].total_cmp(&other[index]));
        rounds[ROUNDS / 2][index]
    });

    let kibibytes = |name: &str| daemon_counter(primary, "status", name);
    let program = kibibytes("RssFile")? + kibibytes("RssShmem")?;
    let memory = kibibytes("VmHWM")?.saturating_sub(program) as f64 * 1024.0 / 1e6;
    Ok([pause, read, sent, memory])
}

fn next_round(lab: &Lab) -> Result<StandbyStatus> {
    let last = copies(lab)?.pop().context("the copy is gone")?;
    let found = wait_for("a round ends", WAIT, || {
        std::thread::sleep(Duration::from_millis(500)); // the interval of samples
        Ok(copies(lab)?
            .pop()
            .filter(|copy| copy.copied_at != last.copied_at))
    });
    Ok(found?.0)
}

//! Many seeds with random faults, and proof that the checks can fail.

use super::*;

/// Number of seeds of the random workload. They are divided into `PARTS` tests, so that they use all cores.
/// `scripts/test seeds` tries new ones.
const SEEDS: u64 = 120;

/// Number of seeds within which a missing safety rule has to show.
const SEARCHED: u64 = 260;

const PARTS: u64 = 4;

fn replayed_seed() -> Option<u64> {
    std::env::var("SHOAL_SEED").ok()?.parse().ok()
}

/// Returns the seeds to run: those of a part, or only `SHOAL_SEED` if it is set.
fn seeds(part: u64) -> Vec<u64> {
    match replayed_seed() {
        Some(seed) => vec![seed],
        None => (0..SEEDS).filter(|seed| seed % PARTS == part).collect(),
    }
}

fn storm(part: u64) {
    let mut counts = Counts::default();
    let mut acknowledged = 0;
    let seeds = seeds(part);
    for &seed in &seeds {
        let options = Options::new(seed, 3 + (seed % 7) as usize);
        let Report {
            violations,
            counts: seen,
            acknowledged: writes,
        } = storm::run(options);
        assert!(violations.is_empty(), "{violations:#?}");
        counts += seen;
        acknowledged += writes;
    }
    println!(
        "{} seeds, {acknowledged} acknowledged writes, {counts:?}",
        seeds.len()
    );
    if seeds.len() > 1 {
        let Counts {
            crashes,
            cuts,
            lost,
            delayed,
            pauses,
            roles,
            rotations,
            unread: _,
            ..
        } = counts;
        for (name, count) in [
            ("crashes", crashes),
            ("cuts", cuts),
            ("lost messages", lost),
            ("delays", delayed),
            ("pauses", pauses),
            ("changes of role", roles),
            ("rotations of keys", rotations),
        ] {
            assert!(count > 0, "no {name} happened, so the run proves nothing");
        }
        assert!(
            acknowledged > 0,
            "no write was acknowledged, so the run proves nothing"
        );
    }
}

#[test]
fn storms_part_0() {
    storm(0);
}

#[test]
fn storms_part_1() {
    storm(1);
}

#[test]
fn storms_part_2() {
    storm(2);
}

#[test]
fn storms_part_3() {
    storm(3);
}

#[test]
fn upgrades_in_any_order_restart_nothing() {
    let mut upgraded = 0;
    let mut back = 0;
    for seed in seeds(0) {
        let outcome = upgrades::run(seed);
        assert_eq!(
            outcome.violations,
            [],
            "replay: scripts/sim {seed} --scenario upgrades"
        );
        (upgraded, back) = (upgraded + outcome.upgraded, back + outcome.back);
    }
    println!("{upgraded} upgrades, {back} returns to the version before");
    assert!(upgraded > 0 && back > 0, "the run proves nothing");
}

/// Returns true if some seed has a violation with this text. `SHOAL_SEED` is tried first.
///
/// Other violations are passed over, as a missing rule can do harm in several ways: a lease that is granted twice with
/// one epoch may also leave its second holder unable to write.
fn finds_violation(faults: Faults, text: &str) -> bool {
    let mut seeds = replayed_seed().into_iter().chain(0..SEARCHED);
    seeds.any(|seed| {
        let options = Options {
            faults,
            ..Options::new(seed, 3 + (seed % 7) as usize)
        };
        let violations = storm::run(options).violations;
        println!("seed {seed}: {violations:?}");
        violations.iter().any(|violation| violation.contains(text))
    })
}

#[test]
fn without_repair_documents_stay_apart() {
    let faults = Faults::new(&[Fault::NoRepair]);
    assert!(
        finds_violation(faults, "not settled"),
        "lost messages must show"
    );
}

#[test]
#[ignore = "searches for minutes"]
fn without_a_restarted_voters_wait_two_nodes_hold_a_lease() {
    // A voter that doubts its disk waits for others, which hides the fault in most runs.
    let faults = Faults::new(&[
        Fault::ForgetGrantsOnRestart,
        Fault::NoRestartWait,
        Fault::NoRollbackDetection,
    ]);
    assert!(
        finds_violation(faults, "lease"),
        "a forgotten grant must show"
    );
}

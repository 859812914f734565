//! Passes that follow the change log and the shadows of files, which have to find all that a walk finds.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

/// A file system of its own, so that other tests add no events.
struct Disk(tempfile::TempDir);

impl Disk {
    fn new(kind: &str) -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        let script = format!(
            "truncate -s 2G image && mkfs.{kind} -q image && mkdir root && mount -o loop image root"
        );
        let status = Command::new("sh")
            .args(["-c", &script])
            .current_dir(disk.0.path())
            .status();
        assert!(status.unwrap().success(), "{script}");
        disk
    }

    fn root(&self) -> PathBuf {
        self.0.path().join("root")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(self.root())
            .status();
    }
}

/// A primary and its standby. This process is the writer.
struct Tracked {
    pair: Pair,
    log: Arc<ChangeLog>,
    position: Option<Position>,
    shadows: Option<Shadows>,
    walks: usize,
    /// What the passes of this thread have read.
    read_bytes: u64,
    _disk: Disk,
}

impl Tracked {
    fn on(kind: &str) -> Self {
        let disk = Disk::new(kind);
        Self {
            pair: Pair::within(&disk.root()),
            log: ChangeLogs::default().of(&disk.root()).unwrap(),
            position: None,
            shadows: Shadows::new(&disk.root()),
            walks: 0,
            read_bytes: 0,
            _disk: disk,
        }
    }

    /// Returns the size of the changes.
    fn pass(&mut self, purpose: Purpose) -> u64 {
        let volume = self.pair.from("");
        let mut open = BTreeSet::new();
        open_inodes(std::process::id(), &mut open).unwrap();
        let (scope, position) = self
            .log
            .scope(&volume, &self.pair.snapshot, self.position, &open);
        self.position = Some(position);
        self.walks += usize::from(scope.is_everything());

        let before = read_bytes();
        let mut archive = Vec::new();
        let base = self.pair.snapshot.clone();
        let mut packer =
            Packer::new(&volume, base, purpose, self.shadows.as_ref(), &mut archive).unwrap();
        packer.capture(scope).unwrap();
        let packed = packer.finish().unwrap();
        self.read_bytes += read_bytes() - before;

        // A journal repeats the segment that a crash has interrupted.
        for _ in 0..2 {
            unpack(&*archive, &self.pair.to(""), false).unwrap();
        }
        self.pair.snapshot = packed.snapshot;
        packed.changed_bytes
    }

    /// Ends a round, after which the copy equals the volume and passes its verification.
    fn freeze(&mut self, context: &str) {
        self.pass(Purpose::Frozen(Instant::now() + Duration::from_secs(600)));
        assert_eq!(
            describe(&self.pair.to("")),
            describe(&self.pair.from("")),
            "{context}"
        );
        assert_eq!(self.pair.mismatch(u64::MAX), None, "{context}");
    }
}

fn read_bytes() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Tries a random change. There are few names, so that files, links and directories take each other's places.
fn churn(volume: &Path, random: &mut StdRng) -> io::Result<()> {
    let [path, other] = [(); 2].map(|()| {
        let depth = *[1, 1, 2, 2, 3].choose(random).unwrap();
        let names = (0..depth).map(|_| *["a", "a.b", "c"].choose(random).unwrap());
        volume.join(PathBuf::from_iter(names))
    });
    let offset = random.random_range(0..offset_of(4));
    let open = || {
        File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
    };
    match random.random_range(0..15) {
        0..3 => open()?.write_all_at(&[random.random(); 700], offset),
        3 => open()?.set_len(offset),
        4..7 => fs::create_dir_all(path),
        7 | 8 => fs::rename(path, other),
        9 | 10 => fs::hard_link(path, other),
        11 => symlink(format!("nowhere/{offset}"), path),
        12 => fs::set_permissions(
            path,
            fs::Permissions::from_mode(0o700 | random.random_range(0..0o100)),
        ),
        13 => fs::remove_file(path),
        _ => remove_tree(&path),
    }
}

fn rounds(usual: u64) -> u64 {
    match std::env::var_os("SHOAL_MORE_SEEDS") {
        Some(_) => usual * 30,
        None => usual,
    }
}

#[test]
#[ignore = "needs root"]
fn changes_between_the_lookups_of_a_pass_are_all_found() {
    for kind in ["ext4", "xfs"] {
        let mut tracked = Tracked::on(kind);
        for round in 0..rounds(600) {
            let volume = tracked.pair.from("");
            let mut random = StdRng::seed_from_u64(round);
            for _ in 0..10 {
                let _ = churn(&volume, &mut random);
            }

            // A calm writer leaves a missed change as it is, and a busy one makes several in a row.
            let activity = *[0.1, 0.4, 0.8].choose(&mut random).unwrap();
            let writer = move || {
                while random.random_bool(activity) {
                    let _ = churn(&volume, &mut random);
                }
            };
            interleaving::with_writer(writer, || tracked.pass(Purpose::Live));
            tracked.freeze(&format!("{kind}, round {round}"));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn random_changes_are_all_found_without_a_walk() {
    for kind in ["ext4", "xfs"] {
        let mut tracked = Tracked::on(kind);
        let volume = tracked.pair.from("");
        let mut random = StdRng::seed_from_u64(1);
        for round in 0..rounds(300) {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for _ in 0..random.random_range(0..60) {
                        let _ = churn(&volume, &mut random); // many are impossible
                        std::thread::yield_now();
                    }
                });
                tracked.pass(Purpose::Live);
            });
            tracked.freeze(&format!("{kind}, round {round}"));
        }
        assert_eq!(tracked.walks, 1, "{kind}");
    }
}

#[test]
#[ignore = "needs root"]
fn after_an_overflow_of_the_log_the_volume_is_walked() {
    let mut tracked = Tracked::on("ext4");
    fs::write(tracked.pair.from("file"), "old").unwrap();
    tracked.freeze("before");

    fs::write(tracked.pair.from("file"), "new").unwrap();
    for number in 0..=change_log::EVENTS_MAX {
        File::create(tracked.pair.directory.path().join(number.to_string())).unwrap();
    }
    tracked.freeze("after");
    assert_eq!(tracked.walks, 2);
}

/// A shared mapping of a file that is not open any more.
struct Mapping(*mut u8, usize);

impl Mapping {
    fn of(path: &Path) -> Self {
        let file = File::options().read(true).write(true).open(path).unwrap();
        let length = file.metadata().unwrap().len() as usize;
        let descriptor = std::os::fd::AsRawFd::as_raw_fd(&file);
        // SAFETY: the kernel chooses the address, so no memory of this process is replaced.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                length,
                libc::PROT_WRITE,
                libc::MAP_SHARED,
                descriptor,
                0,
            )
        };
        assert_ne!(address, libc::MAP_FAILED);
        Self(address.cast(), length)
    }

    fn write(&self, offset: usize, byte: u8) {
        assert!(offset < self.1);
        // SAFETY: the offset is within the mapping, and nothing shortens the file.
        unsafe { self.0.wrapping_add(offset).write_volatile(byte) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: nothing else has the address of the mapping.
        unsafe { libc::munmap(self.0.cast(), self.1) };
    }
}

#[test]
#[ignore = "needs root"]
fn writes_through_a_mapping_are_found() {
    for kind in ["ext4", "xfs"] {
        let mut tracked = Tracked::on(kind);
        fs::write(tracked.pair.from("db"), vec![1; 33 << 20]).unwrap();
        let mapping = Mapping::of(&tracked.pair.from("db"));

        // The second write finds its page dirty, unless the pass has flushed it.
        for byte in 2..6 {
            mapping.write(5_000_000, byte);
            if byte % 2 == 0 {
                tracked.pair.settle("db");
            }
            assert!(tracked.pass(Purpose::Live) > 0);
            mapping.write(5_000_001, byte);
            tracked.freeze(kind);
        }

        mapping.write(7, 7);
        drop(mapping);
        tracked.freeze(kind);
        assert_eq!((tracked.pass(Purpose::Live), tracked.walks), (0, 1));
    }
}

#[test]
#[ignore = "needs root"]
fn with_reflinks_only_the_changed_extents_of_a_file_are_read() {
    const BYTES: u64 = 48 << 20;
    let mut tracked = Tracked::on("xfs");
    fs::write(tracked.pair.from("db"), vec![1; BYTES as usize]).unwrap();
    let file = File::options()
        .write(true)
        .open(tracked.pair.from("db"))
        .unwrap();
    tracked.pass(Purpose::Live);

    let mut random = StdRng::seed_from_u64(1);
    let mut change = || {
        let offset = random.random_range(0..BYTES);
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match random.random_range(0..5) {
            0 => rustix::fs::fallocate(&file, hole, offset, 50_000).unwrap(),
            1 => file.set_len(BYTES - offset % 100_000).unwrap(),
            _ => file.write_all_at(&[random.random(); 5000], offset).unwrap(),
        }
    };
    for round in 0..12 {
        tracked.read_bytes = 0;
        (0..3).for_each(|_| change());
        tracked.pass(Purpose::Live);
        (0..3).for_each(|_| change());
        tracked.freeze(&format!("round {round}"));
        assert!(
            tracked.read_bytes < BYTES / 2,
            "{} bytes in round {round}",
            tracked.read_bytes
        );
    }

    // The blocks that the shadow gives up may be used again, at the same addresses.
    tracked.shadows.as_ref().unwrap().release().unwrap();
    (0..10).for_each(|_| change());
    tracked.freeze("without the shadow");
}

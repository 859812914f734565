//! Fault injection: a simulated disk that fails, loses writes and stalls. After a failed sync, Linux marks unwritten
//! pages as clean and serves them until they are evicted. The simulation keeps the durable content separately, and only
//! that survives a power failure, which may strike during a slow sync. A sync may also lose data silently, with the
//! error reported by the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileExt, MetadataExt};

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::disk::file_io::FileIo;

const SEEDS: u64 = 40;

/// Number of power failures of each seed, at random moments.
const STATES: usize = 25;

const PAGE: u64 = 4096;

/// The durable content of one file.
#[derive(Debug, Clone, Default)]
struct Image {
    pages: BTreeMap<u64, Vec<u8>>,
    len: u64,
    /// Dirty pages.
    dirty: BTreeSet<u64>,
    /// Pages that are marked clean but differ from the disk.
    lost: BTreeSet<u64>,
    /// True if a sync lost data and reported success.
    has_lost_data_silently: bool,
}

#[derive(Debug)]
struct State {
    random: StdRng,
    images: BTreeMap<u64, Image>,
    /// Percentage of syncs that fail, of writes that do, and of syncs that lose something without an error.
    failing: u32,
    failing_writes: u32,
    lying: u32,
    /// True once the process was killed: nothing that it does has an effect.
    is_killed: bool,
    /// Number of operations until the next power failure.
    until_failure: u32,
    /// The durable content at each power failure, with the writes acknowledged by then.
    states: Vec<(Vec<u8>, BTreeMap<u128, u64>)>,
    acknowledged: BTreeMap<u128, u64>,
}

#[derive(Debug, Clone)]
struct FaultyDisk {
    dir: PathBuf,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    inode: u64,
    disk: FaultyDisk,
}

impl FaultyDisk {
    fn new(dir: &Path, seed: u64) -> Self {
        let state = State {
            random: StdRng::seed_from_u64(seed),
            images: BTreeMap::new(),
            failing: 0,
            failing_writes: 0,
            lying: 0,
            is_killed: false,
            until_failure: 50,
            states: Vec::new(),
            acknowledged: BTreeMap::new(),
        };
        Self {
            dir: dir.to_owned(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn wrapper(&self) -> FileWrapper {
        let disk = self.clone();
        Arc::new(move |file: File| -> Box<dyn FileIo> {
            let inode = file.metadata().unwrap().ino();
            if file.metadata().unwrap().len() == 0 {
                disk.state().images.insert(inode, Image::default());
            }
            Box::new(OpenFile {
                file,
                inode,
                disk: disk.clone(),
            })
        })
    }

    fn set(&self, failing: u32, failing_writes: u32, lying: u32) {
        let mut state = self.state();
        (state.failing, state.failing_writes, state.lying) = (failing, failing_writes, lying);
    }

    /// Returns true if the disk has silently lost data of the store.
    fn has_lost_data_silently(&self) -> bool {
        let inode = std::fs::metadata(self.dir.join(STORE_FILE)).unwrap().ino();
        self.state().images[&inode].has_lost_data_silently
    }

    /// Records the content that would survive a power failure now.
    fn fail_power(&self, state: &mut State) {
        state.until_failure = state.random.random_range(5..120);
        let Ok(file) = File::open(self.dir.join(STORE_FILE)) else {
            return;
        };
        let image = state.images[&file.metadata().unwrap().ino()].clone();
        if image.has_lost_data_silently {
            return; // no store can preserve data that the disk has silently lost
        }
        let now = file.metadata().unwrap().len();
        let mut bytes = vec![
            0;
            if state.random.random() {
                image.len
            } else {
                now
            } as usize
        ];
        for page in 0..(bytes.len() as u64).div_ceil(PAGE) {
            let from = (page * PAGE) as usize;
            let to = (from + PAGE as usize).min(bytes.len());
            if image.dirty.contains(&page) && state.random.random() {
                let _ = FileExt::read_at(&file, &mut bytes[from..to], page * PAGE).unwrap();
            } else if let Some(content) = image.pages.get(&page) {
                bytes[from..to].copy_from_slice(&content[..to - from]);
            }
        }
        let acknowledged = state.acknowledged.clone();
        state.states.push((bytes, acknowledged));
    }
}

impl OpenFile {
    fn page(&self, page: u64) -> Vec<u8> {
        let mut bytes = vec![0; PAGE as usize];
        let mut filled = 0;
        while let Ok(read @ 1..) = FileExt::read_at(
            &self.file,
            &mut bytes[filled..],
            page * PAGE + filled as u64,
        ) {
            filled += read;
        }
        bytes
    }

    /// Counts an operation. Fails if the process was killed.
    fn act(&self) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.disk.state();
        if state.is_killed {
            return Err(io::Error::other("killed"));
        }
        state.until_failure -= 1;
        if state.until_failure == 0 {
            self.disk.fail_power(&mut state);
        }
        Ok(state)
    }
}

impl FileIo for OpenFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(&self.file, out, offset)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.act()?;
        let fails = state.random.random_range(0..100) < state.failing_writes;
        let data = if fails {
            &data[..state.random.random_range(0..data.len())]
        } else {
            data
        };
        FileExt::write_all_at(&self.file, data, offset)?;
        let image = state.images.get_mut(&self.inode).unwrap();
        for page in offset / PAGE..(offset + data.len() as u64).div_ceil(PAGE) {
            image.dirty.insert(page);
            image.lost.remove(&page);
        }
        if fails {
            Err(failure(&mut state.random))
        } else {
            Ok(())
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.act()?;
        self.file.set_len(len)?;
        let image = state.images.get_mut(&self.inode).unwrap();
        let end = len.div_ceil(PAGE);
        image.pages.split_off(&end);
        image.dirty.split_off(&end);
        image.lost.split_off(&end);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.act()?;
        let fails = state.images[&self.inode].has_lost_data_silently
            || state.random.random_range(0..100) < state.failing;
        let lies = !fails && state.random.random_range(0..100) < state.lying;
        let dirty: Vec<u64> = state.images[&self.inode].dirty.iter().copied().collect();
        // One sync in ten takes so long that the power fails meanwhile.
        let cut_at = state.random.random_range(0..10 * dirty.len().max(1));
        for (at, page) in dirty.into_iter().enumerate() {
            if at == cut_at {
                self.disk.fail_power(&mut state);
            }
            let State { random, images, .. } = &mut *state;
            let image = images.get_mut(&self.inode).unwrap();
            image.dirty.remove(&page);
            if (fails || lies) && random.random_range(0..3) > 0 {
                image.lost.insert(page);
            } else {
                image.pages.insert(page, self.page(page));
            }
        }
        if fails {
            return Err(failure(&mut state.random));
        }
        let image = state.images.get_mut(&self.inode).unwrap();
        (image.len, image.has_lost_data_silently) = (self.len()?, lies);
        Ok(())
    }

    fn allocate(&self, _: u64) {}

    fn drop_page_cache(&self) {
        let _ = self.sync();
        let mut state = self.disk.state();
        let State { random, images, .. } = &mut *state;
        let image = images.get_mut(&self.inode).unwrap();
        // The system may keep some of the pages all the same, or all of them.
        let keeps_all: bool = random.random();
        for page in std::mem::take(&mut image.lost) {
            if keeps_all || random.random_range(0..10) == 0 {
                image.lost.insert(page);
            } else {
                let content = image
                    .pages
                    .get(&page)
                    .cloned()
                    .unwrap_or_else(|| vec![0; PAGE as usize]);
                let left = self
                    .file
                    .metadata()
                    .unwrap()
                    .len()
                    .saturating_sub(page * PAGE)
                    .min(PAGE) as usize;
                FileExt::write_all_at(&self.file, &content[..left], page * PAGE).unwrap();
            }
        }
    }
}

/// Returns the error of a disk that has failed, or of a thin one whose pool is full.
fn failure(random: &mut StdRng) -> io::Error {
    if random.random() {
        io::Error::other("input/output error")
    } else {
        io::ErrorKind::StorageFull.into()
    }
}

/// Returns a directory in memory if there is one, as real syncs would take minutes.
fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

/// Opens a store of which a power failure left these bytes, and checks that it has what was acknowledged.
fn check(bytes: &[u8], acknowledged: &BTreeMap<u128, u64>, what: &str) {
    let dir = scratch();
    std::fs::write(dir.path().join(STORE_FILE), bytes).unwrap();
    let (_, loaded) = open(dir.path()).unwrap_or_else(|error| panic!("{what}: {error}"));
    let stored: BTreeMap<Key, u64> = loaded
        .records
        .iter()
        .map(|record| (record.key, record.stamp.seq))
        .collect();
    for (service, seq) in acknowledged {
        let have = stored.get(&Key::Service(ServiceId(*service)));
        assert!(
            have.is_some_and(|have| have >= seq),
            "{what}: {service} is {have:?}, acknowledged was {seq}"
        );
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_disk_faults_and_power_failures() {
    let mut checked = 0;
    let mut failures = 0;
    for seed in 0..SEEDS {
        let dir = scratch();
        let disk = FaultyDisk::new(dir.path(), seed);
        let mut random = StdRng::seed_from_u64(seed);
        let (mut store, _) = open_with(&disk.wrapper(), dir.path()).unwrap();
        let mut seq = 0;
        while disk.state().states.len() < STATES {
            let mut often = || {
                if random.random_range(0..4) == 0 {
                    random.random_range(1..60)
                } else {
                    0
                }
            };
            let failing = often();
            let failing_writes = often() / 4;
            disk.set(failing, failing_writes, failing / 4);
            for _ in 0..random.random_range(1..15) {
                seq += 1;
                let service = random.random_range(0..20);
                let body = vec![seq as u8; random.random_range(1..6_000)];
                match store
                    .write(storing(vec![record(service, seq, &body)]))
                    .await
                {
                    Ok(()) => drop(disk.state().acknowledged.insert(service, seq)),
                    Err(_) => failures += 1,
                }
            }
            if random.random_range(0..8) == 0 && !disk.has_lost_data_silently() {
                // The daemon is killed, or stopped in good order, and starts again before any power failure.
                disk.state().lying = 0;
                disk.state().is_killed = random.random();
                store.close().await;
                disk.state().is_killed = false;
                disk.set(0, 0, 0);
                store = open_with(&disk.wrapper(), dir.path())
                    .unwrap_or_else(|error| panic!("seed {seed}: {error}"))
                    .0;
            }
        }
        disk.set(0, 0, 0);
        let works = async || {
            store
                .write(storing(vec![record(99, 1, b"again")]))
                .await
                .is_ok()
        };
        let deadline = Instant::now() + Duration::from_secs(20);
        while !works().await {
            assert!(
                Instant::now() < deadline,
                "seed {seed}: the disk works again, the store does not"
            );
            tokio::task::yield_now().await;
        }
        store.close().await;
        for (at, (bytes, acknowledged)) in disk.state().states.iter().enumerate() {
            check(
                bytes,
                acknowledged,
                &format!("seed {seed}, power failure {at}"),
            );
            checked += 1;
        }
    }
    println!("{checked} power failures, {failures} writes refused");
    assert!(failures > 0, "no sync failed, so this proves nothing");
}

#[tokio::test]
async fn the_warning_of_a_failure_outlives_a_restart() {
    let dir = scratch();
    let disk = FaultyDisk::new(dir.path(), 1);
    let (store, _) = open_with(&disk.wrapper(), dir.path()).unwrap();
    assert_eq!(store.failure(), None);
    disk.state().failing = 100;
    store
        .write(storing(vec![record(1, 1, b"a")]))
        .await
        .unwrap_err();
    assert!(store.failure().is_some());
    disk.state().failing = 0;
    let deadline = Instant::now() + Duration::from_secs(20);
    while store
        .write(storing(vec![record(1, 2, b"a")]))
        .await
        .is_err()
    {
        assert!(Instant::now() < deadline);
        tokio::task::yield_now().await;
    }
    let failure = store.failure();
    store.close().await;
    let (_, loaded) = open(dir.path()).unwrap();
    assert_eq!(loaded.failure, failure);
}

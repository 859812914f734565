//! Rounds and promotions between two nodes with real volumes, interrupted at each of their steps.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, TryStreamExt};
use rand::RngExt;
use shoal_containers::embedded::LazyStorage;
use shoal_control::storage::volumes::plan::{Plan, Replication};
use shoal_images::archive::TarStream;
use shoal_protocol::spec::standby::StandbyPolicy;
use shoal_protocol::volume::{Identity, VolumeRecord};
use shoal_protocol::{Level, NodeId};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::marker::{Marker, copy_name};
use crate::moves::{Pass, SourceClient};

const PRIMARY: NodeId = NodeId(1);
const STANDBY: NodeId = NodeId(2);
const NAMES: [&str; 2] = ["db", "log"];
const IDENTITY: Identity = Identity {
    id: 7,
    generation: 1,
};
const POLICY: StandbyPolicy = StandbyPolicy {
    interval: Duration::from_secs(1),
    max_pause: Duration::from_secs(1),
    max_rate: 1 << 30,
};

/// The way to the primary, which breaks after a number of frames. It knows no moves.
struct Link(Option<Arc<Standby>>, usize);

#[async_trait]
impl SourceClient for Link {
    async fn cycle(&self, _: NodeId, request: TarStream) -> Result<TarStream, VolumeError> {
        let frames: Vec<_> = self
            .0
            .as_ref()
            .unwrap()
            .send_cycle(STANDBY, request)
            .await?
            .try_collect()
            .await?;
        Ok(futures::stream::iter(frames).take(self.1).map(Ok).boxed())
    }

    async fn has_volume(&self, node: NodeId, name: &str) -> Result<bool, VolumeError> {
        let down = || VolumeError::Unreachable(format!("node {node} does not answer"));
        Ok(self
            .0
            .as_ref()
            .ok_or_else(down)?
            .moves
            .find(name)
            .await
            .is_ok())
    }

    async fn files(
        &self,
        _: NodeId,
        _: &str,
        _: u64,
        _: Pass,
    ) -> Result<(u64, TarStream), VolumeError> {
        Err(VolumeError::Unknown)
    }

    async fn flush(&self, _: NodeId) -> Result<(), VolumeError> {
        Err(VolumeError::Unknown)
    }

    async fn hand_over(&self, _: NodeId, _: &str) -> Result<(), VolumeError> {
        Err(VolumeError::Unknown)
    }

    async fn confirm(&self, _: NodeId, _: &str) -> Result<(), VolumeError> {
        Err(VolumeError::Unknown)
    }

    async fn decline(&self, _: NodeId, _: &str) -> Result<(), VolumeError> {
        Err(VolumeError::Unknown)
    }

    async fn set_base(&self, _: NodeId, _: &str, _: TarStream) -> Result<(), VolumeError> {
        Err(VolumeError::Unknown)
    }

    async fn identity(&self, _: NodeId, _: &str) -> Result<Option<Identity>, VolumeError> {
        Err(VolumeError::Unknown)
    }
}

/// The disks of both nodes. Each round has new daemons, so nothing but the disks carries over.
struct Disks {
    directory: TempDir,
    storages: [LazyStorage; 2],
}

impl Disks {
    /// Returns disks with a copy of volumes whose file says `1`.
    async fn with_copy() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let storage = |name: &str| {
            LazyStorage::new(&directory.path().join(name), name, Default::default(), None)
        };
        let disks = Self {
            storages: ["1", "2"].map(storage),
            directory,
        };
        let primary = disks.start(PRIMARY, Link(None, 0)).await;
        for name in NAMES {
            let data = primary
                .create_volume(name, &VolumeSettings::default())
                .await
                .unwrap()
                .path;
            marker::write(&data, Marker::of_volume(IDENTITY)).unwrap();
        }
        disks.write("1");
        disks.cycle(usize::MAX).await.unwrap();
        disks
    }

    async fn start(&self, me: NodeId, link: Link) -> Arc<Standby> {
        let storage = self.storages[usize::from(me == STANDBY)]
            .get()
            .await
            .unwrap();
        let moves = Moves::open(
            me,
            &self.directory.path().join(me.0.to_string()),
            storage,
            Arc::new(link),
        )
        .unwrap();
        let record = |name: String| {
            (
                name.clone(),
                VolumeRecord {
                    standby: Some(STANDBY),
                    ..VolumeRecord::new(&name, IDENTITY, PRIMARY)
                },
            )
        };
        let names = NAMES.map(str::to_owned);
        let records = names.clone().map(record).into();
        let groups = vec![(names.into(), POLICY)];
        moves.set_plan(Plan {
            me,
            records,
            groups,
            ..Plan::default()
        });
        Standby::open(moves)
    }

    fn data(&self, node: NodeId, name: &str) -> PathBuf {
        self.directory
            .path()
            .join(format!("{}/volumes/{name}/_data", node.0))
    }

    fn write(&self, text: &str) {
        NAMES
            .iter()
            .for_each(|name| fs::write(self.data(PRIMARY, name).join("file"), text).unwrap());
    }

    async fn cycle(&self, frames: usize) -> Result<(), VolumeError> {
        let standby = self
            .start(
                STANDBY,
                Link(Some(self.start(PRIMARY, Link(None, 0)).await), frames),
            )
            .await;
        standby
            .receive_cycle(&job(), &mut None, &CancellationToken::new())
            .await
            .map(drop)
    }

    /// Starts both nodes, and returns the standby once it has had a round.
    async fn running(&self) -> Arc<Standby> {
        let primary = self.start(PRIMARY, Link(None, 0)).await;
        let standby = self.start(STANDBY, Link(Some(primary), usize::MAX)).await;
        replicate(&standby).await.unwrap();
        standby
    }

    /// Restarts the standby, and returns what its copies say.
    async fn copies(&self) -> [String; 2] {
        let standby = self.start(STANDBY, Link(None, 0)).await;
        assert!(
            standby
                .inventory()
                .await
                .unwrap()
                .copies
                .values()
                .all(Option::is_some)
        );
        standby.apply_journals(&job()).await.unwrap();
        NAMES.map(|name| read(&self.data(STANDBY, &copy_name(name))))
    }
}

fn job() -> Replication {
    Replication {
        parts: Vec::new(),
        primary: PRIMARY,
        volumes: NAMES.map(|name| (name.to_owned(), IDENTITY)).into(),
        policy: POLICY,
    }
}

/// Receives, applies and verifies a round.
async fn replicate(standby: &Arc<Standby>) -> Result<(), VolumeError> {
    let stop = CancellationToken::new();
    let samples = standby.receive_cycle(&job(), &mut None, &stop).await?;
    standby.apply_journals(&job()).await?;
    standby.verify(samples, &stop).await
}

fn read(data: &Path) -> String {
    fs::read_to_string(data.join("file")).unwrap()
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_cycle_that_breaks_off_leaves_the_former_copy() {
    let disks = Disks::with_copy().await;
    disks.write("2");
    let mut frames = 0;
    while let Err(error) = disks.cycle(frames).await {
        assert!(error.to_string().contains("lost the connection"), "{error}");
        assert_eq!(disks.copies().await, ["1", "1"], "after {frames} frames");
        frames += 1;
    }
    assert!(frames > 10);
    assert_eq!(disks.copies().await, ["2", "2"]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_interrupted_commit_takes_all_copies_or_none() {
    for (committed, want) in [(0, "1"), (1, "2")] {
        let disks = Disks::with_copy().await;
        let copies = NAMES.map(|name| disks.data(STANDBY, &copy_name(name)));
        let before = marker::read(&copies[0]).unwrap();
        disks.write("2");
        disks.cycle(usize::MAX).await.unwrap();
        for data in &copies {
            fs::rename(
                data.with_file_name("journal").join("0"),
                data.with_file_name("incoming"),
            )
            .unwrap();
        }
        copies[committed..]
            .iter()
            .for_each(|data| marker::write(data, before).unwrap());
        assert_eq!(disks.copies().await, [want, want]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_changes_travel_after_restarts_and_a_segment_can_be_repeated() {
    let disks = Disks::with_copy().await;
    let copy = disks.data(STANDBY, &copy_name("db"));
    let mut large = vec![0_u8; 1 << 20];
    rand::rng().fill(&mut large[..]);
    for limits in [1 << 20..2 << 20, 16 << 10..20 << 10] {
        large[500_000] ^= 1;
        fs::write(disks.data(PRIMARY, "db").join("large"), &large).unwrap();
        disks.cycle(usize::MAX).await.unwrap();
        let sent = marker::read(&copy).unwrap().copy.unwrap().sent_bytes;
        assert!(limits.contains(&sent), "{sent} bytes");
        let segment = fs::read(copy.with_file_name("journal").join("0/0")).unwrap();
        journal::unpack(&mut &segment[..segment.len() / 2], &copy).unwrap_err();
        journal::unpack(&mut &segment[..], &copy).unwrap();
        disks.copies().await;
        assert!(fs::read(copy.join("large")).unwrap() == large);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn another_or_an_older_volume_does_not_overwrite_the_copy() {
    let disks = Disks::with_copy().await;
    disks.write("wrong");
    for (marker, want) in [
        (Marker::default(), "was replaced"),
        (
            Marker::of_volume(Identity { id: 8, ..IDENTITY }),
            "was replaced",
        ),
        (Marker::of_volume(IDENTITY), "is older than its copy"),
    ] {
        marker::write(&disks.data(PRIMARY, "db"), marker).unwrap();
        let error = disks.cycle(usize::MAX).await.unwrap_err();
        assert!(error.to_string().contains(want), "{error}");
        assert_eq!(disks.copies().await, ["1", "1"]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_unreadable_marker_holds_up_only_its_own_volume() {
    let disks = Disks::with_copy().await;
    let marker = disks
        .data(STANDBY, &copy_name("log"))
        .with_file_name("shoal-identity.json");
    fs::remove_file(&marker).unwrap();
    fs::create_dir(&marker).unwrap();
    let error = disks.cycle(usize::MAX).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("failed to read the state of volume log"),
        "{error}"
    );
    let standby = disks.start(STANDBY, Link(None, 0)).await;
    let steps = standby.moves.plan().unwrap().steps(
        &standby.inventory().await.unwrap(),
        shoal_containers::clock::wall_now(),
    );
    let planned: Vec<_> = steps.iter().flat_map(|step| step.volumes()).collect();
    assert_eq!(planned, ["db"]);
    standby.promote("db", IDENTITY.next()).await.unwrap();
    assert_eq!(
        standby.inventory().await.unwrap().volumes["db"],
        Some(IDENTITY.next())
    );
    assert_eq!(read(&disks.data(STANDBY, &copy_name("log"))), "1");
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_the_standby_gets_a_cycle() {
    let disks = Disks::with_copy().await;
    let primary = disks.start(PRIMARY, Link(None, 0)).await;
    let volumes = vec![frames::Wanted {
        name: "db".to_owned(),
        identity: IDENTITY,
        cycle: None,
        sequence: 0,
    }];
    let request = frames::Message::Request {
        volumes,
        has_snapshots: true,
        level: Level::CURRENT,
    };
    let request = frames::stream(POLICY.max_rate, move |out| out.message(&request));
    let endless = futures::stream::iter([Ok(vec![0xff; 9].into())]).boxed();
    for (request, want) in [
        (request, "a different primary or standby"),
        (endless, "malformed"),
    ] {
        let error = primary.send_cycle(NodeId(3), request).await.err().unwrap();
        assert!(error.to_string().contains(want), "{error}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_interrupted_promotion_leaves_either_the_copy_or_the_volume() {
    for steps in 0..4 {
        let disks = Disks::with_copy().await;
        let standby = disks.start(STANDBY, Link(None, 0)).await;
        let data = standby
            .create_volume("db", &VolumeSettings::default())
            .await
            .unwrap()
            .path;
        let copy = disks.data(STANDBY, &copy_name("db"));
        let promoting = Some((fs::metadata(&copy).unwrap().ino(), IDENTITY.next()));
        let all: [&dyn Fn() -> io::Result<()>; 3] = [
            &|| {
                marker::write(
                    &data,
                    Marker {
                        promoting,
                        ..Marker::default()
                    },
                )
            },
            &|| promotion::exchange(&copy, &data),
            &|| marker::remove(&copy),
        ];
        all[..steps].iter().for_each(|step| step().unwrap());
        if standby.inventory().await.unwrap().copies["db"].is_some() {
            fs::write(data.join("file"), "other").unwrap();
            standby.promote("db", IDENTITY.next()).await.unwrap();
            assert_eq!(read(&disks.data(STANDBY, "db.aside-1")), "other");
        }
        let inventory = standby.inventory().await.unwrap();
        assert_eq!(
            (inventory.volumes["db"], inventory.copies["db"]),
            (Some(IDENTITY.next()), None),
            "{steps} steps"
        );
        assert_eq!(read(&data), "1");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_spare_copy_goes_only_when_its_primary_answers_with_the_volume() {
    let disks = Disks::with_copy().await;
    let cut_off = disks.start(STANDBY, Link(None, 0)).await;
    assert!(cut_off.remove_spare_copy("db", PRIMARY).await.is_err());

    let primary = disks.start(PRIMARY, Link(None, 0)).await;
    primary.remove_volume("db").await.unwrap();
    let standby = disks.start(STANDBY, Link(Some(primary), 0)).await;
    assert!(standby.remove_spare_copy("db", PRIMARY).await.is_err());
    assert_eq!(disks.copies().await, ["1", "1"]);

    standby.remove_spare_copy("log", PRIMARY).await.unwrap();
    assert!(!disks.data(STANDBY, &copy_name("log")).exists());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_volume_that_was_set_aside_changes_places_with_the_data() {
    let disks = Disks::with_copy().await;
    let primary = disks.start(PRIMARY, Link(None, 0)).await;
    let name = "db".to_owned();
    primary.set_aside(&name).await.unwrap();
    let settings = VolumeSettings::default();
    primary.create_volume(&name, &settings).await.unwrap();
    disks.write("2");

    let identity = IDENTITY.next();
    primary.adopt(&name, "db.aside-1", identity).await.unwrap();
    assert_eq!(read(&disks.data(PRIMARY, "db")), "1");
    assert_eq!(read(&disks.data(PRIMARY, "db.aside-2")), "2");
    let volumes = primary.inventory().await.unwrap().volumes;
    assert_eq!(volumes["db"], Some(identity));
    assert!(!volumes.contains_key("db.aside-1"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_cycle_keeps_the_passes_that_it_has_completed() {
    let disks = Disks::with_copy().await;
    assert_eq!(disks.copies().await, ["1", "1"]);
    let primary = disks.start(PRIMARY, Link(None, 0)).await;
    let mut large = vec![0_u8; 1 << 20];
    rand::rng().fill(&mut large[..]);
    fs::write(disks.data(PRIMARY, "db").join("large"), &large).unwrap();

    let stop = CancellationToken::new();
    let mut kept = None;
    let mut frames = 0;
    while kept.is_none() {
        frames += 1;
        let standby = disks
            .start(STANDBY, Link(Some(primary.clone()), frames))
            .await;
        standby
            .receive_cycle(&job(), &mut kept, &stop)
            .await
            .unwrap_err();
    }
    let copy = disks.data(STANDBY, &copy_name("db"));
    let first = fs::File::open(copy.with_file_name("incoming").join("0")).unwrap();

    disks.write("2");
    let standby = disks.start(STANDBY, Link(Some(primary), usize::MAX)).await;
    standby
        .receive_cycle(&job(), &mut kept, &stop)
        .await
        .unwrap();
    assert_eq!(
        first.metadata().unwrap().nlink(),
        1,
        "the first pass was dropped"
    );
    assert!(marker::read(&copy).unwrap().copy.unwrap().sent_bytes < 2 << 20);
    assert_eq!(disks.copies().await, ["2", "2"]);
    assert!(fs::read(copy.join("large")).unwrap() == large);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_copy_that_its_disk_has_changed_is_not_promoted_until_it_is_repaired() {
    let disks = Disks::with_copy().await;
    let standby = disks.running().await;
    fs::write(disks.data(STANDBY, &copy_name("db")).join("file"), "!").unwrap();

    replicate(&standby).await.unwrap_err();
    assert!(standby.inventory().await.unwrap().damaged["db"].contains("./file differs"));
    let error = standby.promote("db", IDENTITY.next()).await.unwrap_err();
    assert!(error.to_string().contains("is damaged"), "{error}");

    replicate(&standby).await.unwrap();
    assert!(standby.inventory().await.unwrap().damaged.is_empty());
    assert_eq!(disks.copies().await, ["1", "1"]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_cycle_that_cannot_be_applied_does_not_make_the_copy_fresh() {
    let disks = Disks::with_copy().await;
    let standby = disks.running().await;
    let taken = async || {
        standby.inventory().await.unwrap().copies["db"]
            .unwrap()
            .taken
    };
    let before = taken().await;

    disks.write("2");
    standby
        .receive_cycle(&job(), &mut None, &CancellationToken::new())
        .await
        .unwrap();
    let journal = disks
        .data(STANDBY, &copy_name("db"))
        .with_file_name("journal");
    fs::write(journal.join("0/0"), "no archive").unwrap();
    standby.apply_journals(&job()).await.unwrap_err();
    assert_eq!(taken().await, before);

    replicate(&standby).await.unwrap();
    assert!(taken().await > before);
    assert_eq!(disks.copies().await, ["2", "2"]);
}

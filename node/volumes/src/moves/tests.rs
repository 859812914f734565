//! Moves of a volume between two nodes, either of which may crash at any point, and backups.

use std::assert_matches;
use std::sync::Weak;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_control::core::AccessError;
use shoal_fs::remove_tree;
use shoal_protocol::TaskId;
use tempfile::TempDir;

use super::*;

mod backups;
mod crashes;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

/// Volumes as plain directories, with the containers that use them.
struct FakeVolumes {
    directory: TempDir,
    users: Mutex<Vec<VolumeUser>>,
    /// Taken by each request. A test that holds it makes the driver slow.
    is_slow: tokio::sync::Mutex<()>,
    /// Number of requests so far.
    requests: AtomicUsize,
}

#[async_trait]
impl Volumes for FakeVolumes {
    async fn volumes(&self, _: bool) -> Result<Vec<VolumeInfo>, DriverError> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        drop(self.is_slow.lock().await);
        let entries = fs::read_dir(self.directory.path())
            .unwrap()
            .map(|entry| entry.unwrap());
        let entries = entries.filter(|entry| entry.file_name() != DIRECTORY);
        let info = |entry: fs::DirEntry| VolumeInfo {
            name: entry.file_name().into_string().unwrap(),
            settings: VolumeSettings::default(),
            created: Default::default(),
            path: entry.path(),
            bytes: None,
            written: None,
        };
        Ok(entries.map(info).collect())
    }

    async fn create_volume(
        &self,
        name: &str,
        _: &VolumeSettings,
    ) -> Result<VolumeInfo, DriverError> {
        fs::create_dir_all(self.directory.path().join(name)).unwrap();
        Ok(self
            .volumes(false)
            .await?
            .into_iter()
            .find(|volume| volume.name == name)
            .unwrap())
    }

    async fn remove_volume(&self, name: &str) -> Result<VolumeRemoval, DriverError> {
        if self
            .users
            .lock()
            .iter()
            .any(|user| user.volumes.contains(name))
        {
            return Ok(VolumeRemoval::InUse(vec!["c1".to_owned()]));
        }
        remove_tree(&self.directory.path().join(name)).unwrap();
        Ok(VolumeRemoval::Removed)
    }

    async fn volume_users(&self) -> Result<Vec<VolumeUser>, DriverError> {
        Ok(self.users.lock().clone())
    }
}

/// Both nodes of a move, and the crash to simulate.
struct Pair {
    drivers: [Arc<FakeVolumes>; 2],
    moves: Mutex<Vec<Option<Arc<Moves>>>>,
    /// Daemons that were killed. Each is gone once nothing refers to it.
    killed: Mutex<Vec<Weak<Moves>>>,
    /// Number of messages before the crash, and index of the node that crashes; `None` if no crash is due.
    crash_at: Mutex<Option<(usize, usize)>>,
    messages: AtomicUsize,
}

/// Two nodes that are killed at the end of a test, as each refers to both.
struct PairGuard(Arc<Pair>);

impl std::ops::Deref for PairGuard {
    type Target = Arc<Pair>;

    fn deref(&self) -> &Arc<Pair> {
        &self.0
    }
}

impl Drop for PairGuard {
    fn drop(&mut self) {
        (0..2).for_each(|number| self.0.kill(number));
    }
}

impl Pair {
    fn running() -> PairGuard {
        let driver = || {
            Arc::new(FakeVolumes {
                directory: tempfile::tempdir().unwrap(),
                users: Mutex::default(),
                is_slow: Default::default(),
                requests: Default::default(),
            })
        };
        let pair = Arc::new(Self {
            drivers: [driver(), driver()],
            moves: Mutex::new(vec![None, None]),
            killed: Mutex::default(),
            crash_at: Mutex::default(),
            messages: AtomicUsize::default(),
        });
        (0..2).for_each(|number| pair.start(number));
        PairGuard(pair)
    }

    fn start(self: &Arc<Self>, number: usize) {
        let driver = self.drivers[number].clone();
        let moves = Moves::open(
            [A, B][number],
            driver.directory.path(),
            driver.clone(),
            Arc::new(Link(self.clone(), [A, B][number])),
        )
        .unwrap();
        self.moves.lock()[number] = Some(moves);
    }

    fn kill(&self, number: usize) {
        if let Some(moves) = self.moves.lock()[number].take() {
            moves.close();
            self.killed.lock().push(Arc::downgrade(&moves));
        }
    }

    fn on(&self, node: NodeId) -> Option<Arc<Moves>> {
        self.moves.lock()[usize::from(node == B)].clone()
    }

    /// Counts a message, which is a request or its answer, and kills a node if its crash is due.
    fn tick(&self) {
        let count = self.messages.fetch_add(1, Ordering::SeqCst);
        let crash_at = self.crash_at.lock().take_if(|(after, _)| count >= *after);
        if let Some((_, number)) = crash_at {
            self.kill(number);
        }
    }

    fn deliver_request(&self, node: NodeId) -> Result<Arc<Moves>, VolumeError> {
        self.tick();
        let receiver = self.on(node);
        let sender = self.on(if node == A { B } else { A });
        sender
            .and(receiver)
            .ok_or_else(|| VolumeError::Unreachable("it is dead".to_owned()))
    }

    fn deliver_response<T>(&self, response: T) -> Result<T, VolumeError> {
        self.tick();
        let are_alive = self.moves.lock().iter().all(Option::is_some);
        if are_alive {
            Ok(response)
        } else {
            Err(VolumeError::Unreachable("it has died".to_owned()))
        }
    }

    async fn has(&self, node: NodeId) -> bool {
        self.lists(node).await.contains("db")
    }

    /// Returns the names of the volumes that a node says it has.
    async fn lists(&self, node: NodeId) -> BTreeSet<String> {
        self.on(node)
            .unwrap()
            .volumes(false)
            .await
            .unwrap()
            .into_iter()
            .map(|volume| volume.name)
            .collect()
    }

    fn path(&self, node: NodeId, volume: &str) -> PathBuf {
        self.drivers[usize::from(node == B)]
            .directory
            .path()
            .join(volume)
    }
}

/// Returns the ticket of a volume that moves without others.
fn single_ticket(ticket: &str) -> (Ticket, BTreeSet<Ticket>) {
    (ticket.to_owned(), BTreeSet::new())
}

/// The connection from one node to the other.
struct Link(Arc<Pair>, NodeId);

#[async_trait]
impl SourceClient for Link {
    async fn files(
        &self,
        node: NodeId,
        ticket: &str,
        base_copy: u64,
        pass: Pass,
    ) -> Result<(u64, TarStream), VolumeError> {
        let (copy, files) = self
            .0
            .deliver_request(node)?
            .files(ticket, self.1, base_copy, pass)
            .await?;
        let whole: BytesMut = files
            .map(|chunk| chunk.unwrap())
            .collect::<Vec<_>>()
            .await
            .concat()
            .as_slice()
            .into();
        let whole = self.0.deliver_response(whole.freeze())?;
        Ok((copy, stream::iter([Ok(whole)]).boxed()))
    }

    async fn hand_over(&self, node: NodeId, ticket: &str) -> Result<(), VolumeError> {
        self.0
            .deliver_request(node)?
            .hand_over(ticket, self.1)
            .await?;
        self.0.deliver_response(())
    }

    async fn confirm(&self, node: NodeId, ticket: &str) -> Result<(), VolumeError> {
        self.0
            .deliver_request(node)?
            .handle_confirm(ticket, self.1)?;
        self.0.deliver_response(())
    }

    async fn decline(&self, node: NodeId, ticket: &str) -> Result<(), VolumeError> {
        self.0
            .deliver_request(node)?
            .handle_decline(ticket, self.1)?;
        self.0.deliver_response(())
    }

    async fn set_base(
        &self,
        node: NodeId,
        ticket: &str,
        snapshot: TarStream,
    ) -> Result<(), VolumeError> {
        self.0
            .deliver_request(node)?
            .set_move_base(ticket, self.1, snapshot)
            .await?;
        self.0.deliver_response(())
    }

    async fn identity(&self, node: NodeId, ticket: &str) -> Result<Option<Identity>, VolumeError> {
        self.0.deliver_response(
            self.0
                .deliver_request(node)?
                .offered_identity(ticket, self.1)
                .await?,
        )
    }

    async fn has_volume(&self, node: NodeId, name: &str) -> Result<bool, VolumeError> {
        let found = self.0.deliver_request(node)?.find(name).await;
        self.0.deliver_response(found.is_ok())
    }

    async fn cycle(&self, _: NodeId, _: TarStream) -> Result<TarStream, VolumeError> {
        Err(VolumeError::Unknown)
    }

    async fn flush(&self, _: NodeId) -> Result<(), VolumeError> {
        Err(VolumeError::Unknown)
    }
}

async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait)
        .await
        .unwrap_or_else(|_| panic!("never: {what}"));
}

/// Adds a container that uses the volume of the first node. `task` is `None` if a user runs it outside of the cluster.
fn use_volume(pair: &Pair, task: Option<TaskId>) {
    pair.drivers[0].users.lock().push(VolumeUser {
        container: "c1".to_owned(),
        task,
        name: "db.1".to_owned(),
        has_ended: false,
        volumes: ["db".to_owned()].into(),
    });
}

fn write(pair: &Pair, text: &str) {
    let volume = pair.drivers[0].directory.path().join("db");
    fs::create_dir_all(&volume).unwrap();
    fs::write(volume.join("rows"), text).unwrap();
}

fn read(pair: &Pair, node: NodeId) -> String {
    fs::read_to_string(
        pair.drivers[usize::from(node == B)]
            .directory
            .path()
            .join("db/rows"),
    )
    .unwrap()
}

#[tokio::test]
async fn a_volume_moves_once_its_containers_have_ended() {
    let pair = Pair::running();
    write(&pair, "one");
    use_volume(&pair, Some(TaskId(1)));
    let from = pair.on(A).unwrap();
    let to = pair.on(B).unwrap();
    let reported = Moves::watch(Some(&from), ReportedVolumes::new());
    let ticket = from.offer("db", B).await.unwrap();
    let mut progress = to
        .receive_volume("db", A, single_ticket(&ticket))
        .await
        .unwrap();
    progress
        .wait_for(|progress| progress.stage == MoveStage::Copied)
        .await
        .unwrap();
    assert!(
        pair.has(A).await && !pair.has(B).await,
        "what is on its way is nobody's"
    );

    let waiting = to.admit(["db".to_owned()].into());
    tokio::pin!(waiting);
    assert!(
        futures::poll!(&mut waiting).is_pending(),
        "a task waits for its volume"
    );
    wait_until("everybody is told where it goes", async || {
        reported.borrow().get("db") == Some(&Some(B))
    })
    .await;
    write(&pair, "one and two");
    pair.drivers[0].users.lock()[0].has_ended = true;
    assert!(waiting.await.is_ok());
    progress.wait_for(MoveProgress::is_finished).await.unwrap();
    assert_eq!(
        (pair.has(A).await, pair.has(B).await, read(&pair, B)),
        (false, true, "one and two".to_owned())
    );
    let left = pair.drivers[0].directory.path().join("db");
    wait_until("the files of the other node are removed", async || {
        fs::read_dir(&left).unwrap().next().is_none()
    })
    .await;
    assert!(
        !pair.has(A).await,
        "an empty volume that a container had is none"
    );
    assert!(
        from.admit(["db".to_owned()].into()).await.is_ok(),
        "a task begins with it all the same"
    );
    assert!(pair.has(A).await);
}

#[tokio::test]
async fn a_volume_stays_if_its_task_cannot_start_on_the_other_node() {
    let pair = Pair::running();
    write(&pair, "one");
    use_volume(&pair, Some(TaskId(1)));
    let from = pair.on(A).unwrap();
    let to = pair.on(B).unwrap();
    let reported = Moves::watch(Some(&from), ReportedVolumes::new());
    let ticket = from.offer("db", B).await.unwrap();
    let mut progress = to
        .receive_volume("db", A, single_ticket(&ticket))
        .await
        .unwrap();
    progress
        .wait_for(|progress| progress.stage == MoveStage::Copied)
        .await
        .unwrap();
    to.finish(&ticket).unwrap();
    wait_until("everybody is told where it goes", async || {
        reported.borrow().get("db") == Some(&Some(B))
    })
    .await;
    to.refuse(["db".to_owned()].into(), "No such image");
    let end = progress
        .wait_for(MoveProgress::is_finished)
        .await
        .unwrap()
        .clone();
    assert_eq!(
        (end.stage, end.error.as_str()),
        (MoveStage::Failed, "No such image")
    );
    wait_until("it goes nowhere any more", async || {
        reported.borrow().get("db") == Some(&None)
    })
    .await;
    assert!(pair.has(A).await && !pair.has(B).await);
}

#[tokio::test]
async fn volumes_are_not_missed_while_a_restarted_node_still_lists_them() {
    let pair = Pair::running();
    let before = ReportedVolumes::from([("db".to_owned(), None)]);
    let reported = Moves::watch(pair.on(A).as_ref(), before.clone());
    assert_eq!(*reported.borrow(), before);
    wait_until("the volumes are listed", async || {
        reported.borrow().is_empty()
    })
    .await;
}

#[tokio::test]
async fn a_task_is_refused_if_its_volume_failed_to_arrive() {
    let pair = Pair::running();
    write(&pair, "one");
    let ticket = pair.on(A).unwrap().offer("db", B).await.unwrap();
    let mut progress = pair
        .on(B)
        .unwrap()
        .receive_volume("db", A, single_ticket(&ticket))
        .await
        .unwrap();
    progress
        .wait_for(|progress| progress.stage == MoveStage::Copied)
        .await
        .unwrap();
    let from = pair.on(A).unwrap();
    let (_, files) = from.files(&ticket, B, 0, Pass::Final).await.unwrap();
    files.for_each(|_| std::future::ready(())).await;
    assert_eq!(
        from.with_destinations(from.volumes(false).await.unwrap()),
        [("db".to_owned(), Some(B))].into()
    );
    pair.kill(1);
    pair.start(1);
    wait_until("its tasks are sent back", async || {
        from.lock().offers.is_empty()
    })
    .await;
    let to = pair.on(B).unwrap();
    let wanted = || to.admit(["db".to_owned()].into());
    let _reported = Moves::watch(Some(&to), ReportedVolumes::new());
    wait_until("what had come of it is removed", async || {
        !pair.drivers[1].directory.path().join("db").exists()
    })
    .await;
    for _ in 0..2 {
        // Each attempt is refused, because the task would start without its data.
        assert!(
            matches!(wanted().await, Err(AccessError::Refused(reason)) if reason.contains("this node was restarted")
            )
        );
    }
    assert!(pair.has(A).await);
}

#[tokio::test]
async fn a_refused_task_leaves_no_empty_volume() {
    let pair = Pair::running();
    write(&pair, "one");
    // The volume was on the second node before, where a container that has ended still refers to it.
    use_volume(&pair, Some(TaskId(1)));
    let ended = VolumeUser {
        has_ended: true,
        ..pair.drivers[0].users.lock()[0].clone()
    };
    pair.drivers[1].users.lock().push(ended);
    let ticket = pair.on(A).unwrap().offer("db", B).await.unwrap();
    let mut progress = pair
        .on(B)
        .unwrap()
        .receive_volume("db", A, single_ticket(&ticket))
        .await
        .unwrap();
    progress
        .wait_for(|progress| progress.stage == MoveStage::Copied)
        .await
        .unwrap();
    pair.kill(1);
    pair.start(1);
    let to = pair.on(B).unwrap();
    let _reported = Moves::watch(Some(&to), ReportedVolumes::new());
    let is_emptied = || {
        to.lock()
            .records
            .get(&ticket)
            .is_some_and(|record| record.is_emptied)
    };
    wait_until("the copy is emptied, and remains", async || {
        is_emptied() && to.lock().clearing.is_none()
    })
    .await;
    assert!(matches!(
        to.admit(["db".to_owned()].into()).await,
        Err(AccessError::Refused(_))
    ));
    assert_eq!((pair.has(A).await, pair.has(B).await), (true, false));
}

#[tokio::test]
async fn a_volume_handed_over_to_a_removed_node_is_reclaimed() {
    let pair = Pair::running();
    write(&pair, "one");
    let from = pair.on(A).unwrap();
    let ticket = from.offer("db", B).await.unwrap();
    let (_, files) = from.files(&ticket, B, 0, Pass::Final).await.unwrap();
    files.for_each(|_| std::future::ready(())).await;
    assert_matches!(
        from.hand_over(&ticket, A).await,
        Err(VolumeError::Unknown),
        "it is for one node alone"
    );
    from.hand_over(&ticket, B).await.unwrap();
    assert!(!pair.has(A).await);
    pair.kill(0);
    pair.start(0);
    assert!(!pair.has(A).await, "a restart forgets nothing");
    pair.on(A).unwrap().handle_removed_nodes(&[B].into());
    assert!(pair.has(A).await);
}

#[tokio::test]
async fn a_volume_that_was_declined_stays_even_if_it_was_handed_over() {
    let pair = Pair::running();
    write(&pair, "one");
    let from = pair.on(A).unwrap();
    let ticket = from.offer("db", B).await.unwrap();
    let (_, files) = from.files(&ticket, B, 0, Pass::Final).await.unwrap();
    files.for_each(|_| std::future::ready(())).await;
    from.hand_over(&ticket, B).await.unwrap();
    from.handle_decline(&ticket, A).unwrap();
    assert!(!pair.has(A).await, "only the other node may decline it");
    from.handle_decline(&ticket, B).unwrap();
    assert!(pair.has(A).await);
    assert_matches!(from.hand_over(&ticket, B).await, Err(VolumeError::Unknown));
}

/// Records outlive updates of the daemon.
#[test]
fn records_keep_their_format() {
    let record = Record::new("db", B, Stage::HandedOver);
    let text = serde_json::to_string(&record).unwrap();
    assert_eq!(
        text,
        format!(
            "{{\"volume\":\"db\",\"other\":{},\"stage\":\"Given\"}}",
            serde_json::to_string(&B).unwrap()
        )
    );
    for stage in ["Coming", "Whole", "Taken", "Given", "Gone"] {
        assert!(
            serde_json::from_str::<Stage>(&format!("{stage:?}")).is_ok(),
            "{stage}"
        );
    }
}

#[tokio::test]
async fn a_volume_that_was_used_since_the_last_copy_stays() {
    let pair = Pair::running();
    write(&pair, "one");
    let from = pair.on(A).unwrap();
    let ticket = from.offer("db", B).await.unwrap();
    assert!(
        from.hand_over(&ticket, B).await.is_err(),
        "it was never copied as a whole"
    );
    let (_, files) = from.files(&ticket, B, 0, Pass::Final).await.unwrap();
    files.for_each(|_| std::future::ready(())).await;
    drop(
        from.admit(["db".to_owned()].into())
            .await
            .unwrap_or_else(|_| panic!("it is there")),
    );
    assert_matches!(from.hand_over(&ticket, B).await, Err(VolumeError::InUse(_)));
}

/// Moves a volume from A, where an ended container still refers to it. Returns the reports of A.
async fn leave_an_empty_volume(pair: &Pair) -> tokio::sync::watch::Receiver<ReportedVolumes> {
    write(pair, "one");
    use_volume(pair, Some(TaskId(1)));
    pair.drivers[0].users.lock()[0].has_ended = true;
    let from = pair.on(A).unwrap();
    let to = pair.on(B).unwrap();
    let reported = Moves::watch(Some(&from), ReportedVolumes::new());
    let ticket = from.offer("db", B).await.unwrap();
    let mut progress = to
        .receive_volume("db", A, single_ticket(&ticket))
        .await
        .unwrap();
    to.finish(&ticket).unwrap();
    progress.wait_for(MoveProgress::is_finished).await.unwrap();
    wait_until("the volume is emptied, and remains", async || {
        from.lock().emptied.contains_key(&ticket)
    })
    .await;
    reported
}

#[tokio::test]
async fn a_backup_is_restored_on_the_node_that_the_volume_has_left() {
    let pair = Pair::running();
    let _reported = leave_an_empty_volume(&pair).await;
    let from = pair.on(A).unwrap();
    let to = pair.on(B).unwrap();

    from.restore("db", to.archive("db").await.unwrap())
        .await
        .unwrap();
    assert_eq!(read(&pair, A), "one");
    assert!(
        from.restore("db", to.archive("db").await.unwrap())
            .await
            .is_err(),
        "now it has data"
    );
}

#[tokio::test]
async fn a_late_cleaner_leaves_the_files_of_a_task_alone() {
    let pair = Pair::running();
    let _reported = leave_an_empty_volume(&pair).await;
    let from = pair.on(A).unwrap();

    // The cleaner looks again, and its driver takes its time. Meanwhile a task begins with a new volume of that name.
    let slow = pair.drivers[0].is_slow.lock().await;
    let before = pair.drivers[0].requests.load(Ordering::SeqCst);
    from.refresh();
    wait_until("both listings wait", async || {
        pair.drivers[0].requests.load(Ordering::SeqCst) >= before + 2
    })
    .await;
    let begins = async {
        let admitted = from
            .admit(["db".to_owned()].into())
            .await
            .unwrap_or_else(|_| panic!("the volume is free"));
        write(&pair, "two");
        admitted
    };
    tokio::pin!(begins);
    let early = futures::poll!(&mut begins);
    drop(slow);
    let _admitted = match early {
        std::task::Poll::Ready(admitted) => admitted,
        std::task::Poll::Pending => begins.await,
    };
    let before = pair.drivers[0].requests.load(Ordering::SeqCst);
    from.refresh();
    wait_until("the cleaner is done", async || {
        pair.drivers[0].requests.load(Ordering::SeqCst) > before
    })
    .await;
    drop(from.clearing.lock().await);
    assert_eq!(read(&pair, A), "two");
}

/// Returns the names of all volumes on the first node, with those that are hidden.
fn all_volumes(pair: &Pair) -> Vec<String> {
    let entries = fs::read_dir(pair.drivers[0].directory.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    entries
        .map(|name| name.into_string().unwrap())
        .filter(|name| name != DIRECTORY)
        .collect()
}

#[tokio::test]
async fn a_copy_that_filled_the_disk_is_removed() {
    let pair = Pair::running();
    let moves = pair.on(A).unwrap();
    let _reported = Moves::watch(Some(&moves), ReportedVolumes::new());
    let records = pair.drivers[0].directory.path().join(DIRECTORY);
    let filling = stream::once(async move {
        // No record can be written any more, as on a full disk.
        for entry in fs::read_dir(&records)? {
            fs::create_dir(entry?.path().with_extension("partial"))?;
        }
        Err::<Bytes, _>(io::Error::from(io::ErrorKind::StorageFull))
    });
    assert!(moves.restore("db", filling.boxed()).await.is_err());
    let refused = moves
        .restore("db", stream::iter([Ok(Bytes::new())]).boxed())
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("the archive is empty"), "{refused}");
    wait_until("its files are removed", async || {
        all_volumes(&pair).is_empty()
    })
    .await;
    wait_until("another may come", async || moves.lock().records.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_a_record_waits_for_the_disk() {
    let writing = tokio::spawn(async {
        let (sender, receiver) = std::sync::mpsc::channel();
        tokio::spawn(async move { sender.send(()) });
        block_in_place(|| receiver.recv_timeout(Duration::from_secs(30)))
    });
    assert_eq!(writing.await.unwrap(), Ok(()));
}

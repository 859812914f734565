//! Moves of one volume or of several, during which a node crashes at any point.

use super::*;

/// One node crashes at any point of the move and comes back. Afterwards exactly one node has the complete volume, and
/// neither waits for the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_volume_is_whole_on_exactly_one_node() {
    for (after, number, is_gone) in (0..48).map(|case| (case / 4, case % 2, case / 2 % 2 == 1)) {
        let case =
            format!("node {number} crashed after {after} messages; a node was removed: {is_gone}");
        let pair = Pair::running();
        write(&pair, "one");
        *pair.crash_at.lock() = Some((after, number));
        let ticket = pair.on(A).unwrap().offer("db", B).await.unwrap();
        let to = pair.on(B).unwrap();
        let mut progress = to
            .receive_volume("db", A, single_ticket(&ticket))
            .await
            .unwrap();
        let _ = to.finish(&ticket);
        // A node that crashed reports no end of the move, so this does not wait for long.
        let _ = tokio::time::timeout(
            Duration::from_millis(50),
            progress.wait_for(MoveProgress::is_finished),
        )
        .await;
        pair.crash_at.lock().take();
        for node in 0..2 {
            pair.kill(node);
            pair.start(node);
        }
        wait_until(&case, async || pair.has(A).await != pair.has(B).await).await;
        let (holder, other) = if pair.has(A).await { (A, B) } else { (B, A) };
        assert_eq!(read(&pair, holder), "one", "{case}");
        if is_gone {
            pair.on(holder)
                .unwrap()
                .handle_removed_nodes(&[other].into());
            assert!(pair.has(holder).await, "{case}");
            continue;
        }
        let waits = |node| {
            pair.on(node)
                .unwrap()
                .lock()
                .records
                .values()
                .any(|record| record.stage != Stage::Obsolete)
        };
        wait_until(&format!("{case}: both know where it is"), async || {
            !waits(A) && !waits(B)
        })
        .await;
    }
}

/// The volumes that the same tasks use in the tests below.
const BOTH: [&str; 2] = ["db", "wal"];

/// Moves both volumes together, as a manager does. Returns at their arrival, or soon after a crash.
async fn move_both(pair: &Pair, from: NodeId, to: NodeId) {
    let (Some(source), Some(destination)) = (pair.on(from), pair.on(to)) else {
        return;
    };
    let mut tickets = Vec::new();
    for volume in BOTH {
        let Ok(ticket) = source.offer(volume, to).await else {
            return;
        };
        tickets.push(ticket);
    }
    let with: BTreeSet<Ticket> = tickets.iter().cloned().collect();
    let mut reported = Vec::new();
    for (volume, ticket) in BOTH.iter().zip(&tickets) {
        reported.extend(
            destination
                .receive_volume(volume, from, (ticket.clone(), with.clone()))
                .await,
        );
    }
    for ticket in &tickets {
        let _ = destination.finish(ticket);
    }
    for progress in &mut reported {
        // A node that crashed reports no end of the move, so this does not wait for long.
        let _ = tokio::time::timeout(
            Duration::from_millis(100),
            progress.wait_for(MoveProgress::is_finished),
        )
        .await;
    }
}

/// Starts both nodes again. Returns the one that has the volumes, as soon as the nodes agree on that.
async fn settled(pair: &Arc<Pair>, case: &str) -> NodeId {
    pair.crash_at.lock().take();
    (0..2).for_each(|node| pair.kill(node));
    let is_gone = |killed: &Weak<Moves>| killed.strong_count() == 0;
    wait_until("nothing of the dead daemons continues", async || {
        pair.killed.lock().iter().all(is_gone)
    })
    .await;
    for node in 0..2 {
        pair.start(node);
        drop(Moves::watch(
            pair.on([A, B][node]).as_ref(),
            ReportedVolumes::new(),
        ));
    }
    let both: BTreeSet<String> = BOTH.map(str::to_owned).into();
    let waits = |node| {
        pair.on(node)
            .unwrap()
            .lock()
            .records
            .values()
            .any(|record| record.stage != Stage::Obsolete)
    };
    wait_until(case, async || !waits(A) && !waits(B)).await;
    let on_a = pair.lists(A).await;
    let on_b = pair.lists(B).await;
    assert!(
        on_a.is_disjoint(&on_b) && (on_a == both || on_b == both),
        "{case}: {on_a:?} and {on_b:?}"
    );
    if on_a == both { A } else { B }
}

/// One node crashes at any point of the move and comes back.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn volumes_of_the_same_tasks_arrive_together_or_not_at_all() {
    let mut stayed = 0;
    let mut moved = 0;
    for (after, number) in (0..48).map(|case| (case / 2, case % 2)) {
        let case = format!("node {number} crashed after {after} messages");
        let pair = Pair::running();
        for volume in BOTH {
            fs::create_dir_all(pair.path(A, volume)).unwrap();
            fs::write(pair.path(A, volume).join("rows"), volume).unwrap();
        }
        *pair.crash_at.lock() = Some((after, number));
        move_both(&pair, A, B).await;
        let holder = settled(&pair, &case).await;
        *(if holder == A { &mut stayed } else { &mut moved }) += 1;
        for volume in BOTH {
            assert_eq!(
                fs::read_to_string(pair.path(holder, volume).join("rows")).unwrap(),
                volume,
                "{case}"
            );
        }
    }
    assert!(
        stayed > 0 && moved > 0,
        "{stayed} stayed and {moved} moved: the crashes came at one side of the handover"
    );
}

/// Tasks restart repeatedly while their volumes move back and forth between two crashing nodes, and cleanup runs at any
/// time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_finds_all_that_the_one_before_it_wrote() {
    for seed in 0..8 {
        let mut random = StdRng::seed_from_u64(seed);
        let pair = Pair::running();
        BOTH.iter()
            .for_each(|volume| fs::create_dir_all(pair.path(A, volume)).unwrap());
        let mut holder = A;
        let mut written = String::new();
        for step in 0..8 {
            let case = format!("seed {seed}, step {step}");
            let both: BTreeSet<String> = BOTH.map(str::to_owned).into();
            let moves = pair.on(holder).unwrap();
            wait_until(&case, async || moves.admit(both.clone()).await.is_ok()).await;
            let admitted = moves
                .admit(both)
                .await
                .unwrap_or_else(|_| panic!("{case}: it was admitted just now"));
            for volume in BOTH {
                let rows = pair.path(holder, volume).join("rows");
                assert_eq!(
                    fs::read_to_string(&rows).unwrap_or_default(),
                    written,
                    "{case}: {volume}"
                );
                fs::write(rows, format!("{written}{step}")).unwrap();
            }
            written = format!("{written}{step}");
            // The ended container continues to refer to the volumes, so they remain when they have moved.
            *pair.drivers[usize::from(holder == B)].users.lock() = vec![VolumeUser {
                container: "c1".to_owned(),
                task: Some(TaskId(1)),
                name: "db.1".to_owned(),
                has_ended: true,
                volumes: BOTH.map(str::to_owned).into(),
            }];
            drop((admitted, moves));
            let crash = pair.messages.load(Ordering::SeqCst) + random.random_range(0..24);
            *pair.crash_at.lock() = Some((crash, random.random_range(0..2)));
            move_both(&pair, holder, if holder == A { B } else { A }).await;
            holder = settled(&pair, &case).await;
        }
    }
}

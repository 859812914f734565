//! Backups of volumes that are in use.

use super::*;

async fn read_archive(archive: TarStream) -> String {
    let archive = archive
        .map(|chunk| chunk.unwrap())
        .collect::<Vec<_>>()
        .await
        .concat();
    let mut archive = tar::Archive::new(&archive[..]);
    let mut rows = archive
        .entries()
        .unwrap()
        .map(|entry| entry.unwrap())
        .find(|entry| entry.path().unwrap().ends_with("rows"));
    io::read_to_string(rows.as_mut().unwrap()).unwrap()
}

#[tokio::test]
async fn a_backup_stops_the_volumes_tasks_for_the_last_changes_only() {
    let pair = Pair::running();
    write(&pair, "one");
    use_volume(&pair, Some(TaskId(1)));
    let moves = pair.on(A).unwrap();
    let reported = Moves::watch(Some(&moves), ReportedVolumes::new());
    let mut progress = moves.copy("db").await.unwrap();
    progress
        .wait_for(|progress| progress.stage == MoveStage::Waiting)
        .await
        .unwrap();
    wait_until("the managers are told to end its tasks", async || {
        reported.borrow().get("db") == Some(&Some(A))
    })
    .await;
    let next = moves.admit(["db".to_owned()].into());
    tokio::pin!(next);
    assert!(
        futures::poll!(&mut next).is_pending(),
        "a new task would change the files"
    );
    write(&pair, "one and two");
    pair.drivers[0].users.lock()[0].has_ended = true;
    let copy = progress
        .wait_for(MoveProgress::is_finished)
        .await
        .unwrap()
        .copy
        .clone();
    assert!(next.await.is_ok(), "tasks begin before the archive is read");
    wait_until("the managers are told that they may", async || {
        reported.borrow().get("db") == Some(&None)
    })
    .await;
    write(&pair, "three");
    assert_eq!(
        read_archive(moves.archive(&copy).await.unwrap()).await,
        "one and two"
    );
    assert_eq!(
        read_archive(moves.archive("db").await.unwrap()).await,
        "three",
        "the volume itself is read in place"
    );
    wait_until("the copy is removed", async || all_volumes(&pair) == ["db"]).await;
    assert!(moves.archive(&copy).await.is_err());
}

#[tokio::test]
async fn no_copy_outlives_its_backup() {
    for end in [
        "the client goes while containers end",
        "the daemon restarts",
        "the archive is not read to its end",
    ] {
        let pair = Pair::running();
        write(&pair, &"one".repeat(1 << 20));
        use_volume(&pair, Some(TaskId(1)));
        let moves = pair.on(A).unwrap();
        let mut reported = Moves::watch(Some(&moves), ReportedVolumes::new());
        let mut progress = moves.copy("db").await.unwrap();
        progress
            .wait_for(|progress| progress.stage == MoveStage::Waiting)
            .await
            .unwrap();
        assert_eq!(all_volumes(&pair).len(), 2);
        match end {
            "the client goes while containers end" => drop(progress),
            "the daemon restarts" => {
                pair.kill(0);
                pair.start(0);
                reported = Moves::watch(pair.on(A).as_ref(), ReportedVolumes::new());
            }
            _ => {
                pair.drivers[0].users.lock().clear();
                let copy = progress
                    .wait_for(MoveProgress::is_finished)
                    .await
                    .unwrap()
                    .copy
                    .clone();
                moves
                    .archive(&copy)
                    .await
                    .unwrap()
                    .next()
                    .await
                    .unwrap()
                    .unwrap();
            }
        }
        wait_until(end, async || all_volumes(&pair) == ["db"]).await;
        wait_until("its tasks may begin again", async || {
            reported.borrow().get("db") == Some(&None)
        })
        .await;
    }
}

#[tokio::test]
async fn a_backup_refuses_a_volume_that_a_standalone_container_uses() {
    let pair = Pair::running();
    write(&pair, "one");
    use_volume(&pair, None);
    let refused = pair
        .on(A)
        .unwrap()
        .copy("db")
        .await
        .map(drop)
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("in use by db.1, which is not a task of the cluster"),
        "{refused}"
    );
}

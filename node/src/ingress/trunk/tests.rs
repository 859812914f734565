use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use shoal_proxy::Budget;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::window::{WINDOW_BYTES_FIRST, WINDOW_BYTES_MIN};
use super::*;

struct Pair {
    trunk: Trunk,
    buffers: Arc<Share>,
    accepted: mpsc::UnboundedReceiver<Channel>,
    far: JoinHandle<()>,
}

impl Pair {
    /// Returns a trunk, and both ends of its first channel.
    async fn new(budget: usize) -> (Self, Channel, Channel) {
        let buffers = Budget::new(budget, 1).share();
        let (near, far) = duplex(5000);
        let (sender, mut accepted) = mpsc::unbounded_channel();
        let far = tokio::spawn(serve(far, buffers.clone(), move |channel| {
            drop(sender.send(channel))
        }));

        let (trunk, first) = Trunk::start(near, &buffers);
        let other_end = soon(accepted.recv()).await.unwrap();
        (
            Self {
                trunk,
                buffers,
                accepted,
                far,
            },
            first,
            other_end,
        )
    }

    async fn open(&mut self) -> (Channel, Channel) {
        (
            self.trunk.open(&self.buffers).unwrap(),
            soon(self.accepted.recv()).await.unwrap(),
        )
    }

    /// Returns how much a channel takes while nobody reads it. Round trips on others show that all frames have arrived.
    async fn fill(&mut self, channel: &mut Channel) -> usize {
        let mut total = 0;
        loop {
            let (mut near, mut far) = self.open().await;
            transfer(&mut far, &mut near, 1).await;
            match channel.write(&[0; DATA_BYTES_MAX]).now_or_never() {
                Some(written) => total += written.unwrap(),
                None => return total,
            }
        }
    }
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future)
        .await
        .expect("timed out")
}

async fn transfer(from: &mut Channel, to: &mut Channel, length: usize) {
    let sent: Vec<u8> = (length..2 * length).map(|at| (at % 251) as u8).collect();
    let mut received = vec![0; length];
    tokio::try_join!(from.write_all(&sent), soon(to.read_exact(&mut received))).unwrap();
    assert!(received == sent);
}

#[tokio::test]
async fn many_channels_carry_their_own_bytes_both_ways() {
    let (mut pair, _near, _far) = Pair::new(4 << 20).await;
    let mut transfers = Vec::new();
    for number in 0..30 {
        let (mut near, mut far) = pair.open().await;
        transfers.push(async move {
            transfer(&mut near, &mut far, number * 9973).await;
            transfer(&mut far, &mut near, number * 7919).await;
        });
    }
    join_all(transfers).await;
}

#[tokio::test]
async fn a_paused_channel_holds_only_what_the_budget_allows_and_stops_no_other() {
    for (budget, held) in [
        (0, 1..=WINDOW_BYTES_MIN),
        (1 << 20, WINDOW_BYTES_MIN + 1..=128 << 10),
    ] {
        let (mut pair, mut near, mut far) = Pair::new(budget).await;
        transfer(&mut far, &mut near, 1 << 20).await;
        let filled = pair.fill(&mut far).await;
        assert!(held.contains(&filled), "{filled} of {budget}");
    }
}

#[tokio::test]
async fn a_new_channel_has_a_large_window_in_both_directions() {
    let (mut pair, mut near, mut far) = Pair::new(32 << 20).await;
    assert_eq!(pair.fill(&mut far).await, WINDOW_BYTES_FIRST);
    assert_eq!(pair.fill(&mut near).await, WINDOW_BYTES_FIRST);
}

#[tokio::test]
async fn idle_channels_give_their_windows_back_when_the_budget_runs_low() {
    let (mut pair, _near, _far) = Pair::new(32 << 20).await;
    let mut idle = Vec::new();
    while pair.buffers.has_room(2 << 20) {
        let (mut near, mut far) = pair.open().await;
        transfer(&mut far, &mut near, 100 << 10).await;
        idle.push((near, far));
    }

    soon(async {
        while !pair.buffers.has_room(2 << 20) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;

    for (near, far) in &mut idle[..3] {
        transfer(far, near, 1 << 20).await;
        transfer(near, far, 1 << 20).await;
    }
}

#[tokio::test]
async fn credit_that_is_reclaimed_during_a_transfer_loses_no_byte() {
    let (pair, mut near, mut far) = Pair::new(4 << 20).await;
    let reclaim = async {
        loop {
            pair.trunk.0.lock().reclaim_idle();
            pair.trunk.0.lock().reclaim_idle();
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = transfer(&mut far, &mut near, 4 << 20) => {}
        () = reclaim => {}
    }
}

#[tokio::test]
async fn a_drop_delivers_what_was_sent_and_differs_from_a_finish() {
    for finishes in [true, false] {
        let (pair, mut near, mut far) = Pair::new(0).await;
        near.write_all(b"last").await.unwrap();
        if finishes {
            near.shutdown().await.unwrap();
        }
        drop(near);
        soon(pair.far).await.unwrap();
        assert!(pair.trunk.open(&pair.buffers).is_none());

        let mut received = Vec::new();
        assert_eq!(far.read_to_end(&mut received).await.is_ok(), finishes);
        assert_eq!(received, b"last");
        assert!(far.gone().is_cancelled() && far.write(b"x").await.is_err());
    }
}

#[tokio::test]
async fn a_broken_link_fails_the_channels() {
    let (pair, mut near, _far) = Pair::new(0).await;
    pair.far.abort();
    assert!(soon(near.read(&mut [0])).await.is_err());
}

#[tokio::test]
async fn a_peer_that_breaks_the_rules_loses_its_trunk() {
    let open = [0, 0, 0, 0, 1, 0, 0, 0, 0];
    let full = [&[1, 0, 0, 0, 1, 0, 0, 0x80, 0][..], &[0; WINDOW_BYTES_MIN]].concat();
    let too_long = vec![1, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff];
    let releases_too_much = vec![6, 0, 0, 0, 1, 0, 0, 0x80, 1];

    for input in [
        open.to_vec(),
        full.repeat(2),
        too_long,
        releases_too_much,
        vec![9; 9],
    ] {
        let (mut near, far) = duplex(1 << 20);
        near.write_all(&[&open[..], &input].concat()).await.unwrap();
        let held = Mutex::new(Vec::new());
        soon(serve(far, Budget::new(0, 1).share(), |channel| {
            held.lock().push(channel)
        }))
        .await;
        assert_eq!(held.lock().len(), 1);
    }
}

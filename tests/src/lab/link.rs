//! The properties of a node's link to the switch, and what they do to each Ethernet frame. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use shoal_sim::Bottleneck;

use super::network::SHOAL;

/// Upper bound on the frames that are under way in one direction. Further ones are dropped.
const FRAMES_MAX: usize = 1 << 16;

/// Upper bound on each of delay, jitter and queue.
const DELAY_MAX: Duration = Duration::from_secs(60);

const MBIT_MIN: f64 = 0.001;

const ETHERNET_HEADER_BYTES: usize = 14;

/// A node's link to the switch. Between two nodes, both links apply. The default is a perfect link.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Link {
    /// Delay in each direction.
    pub delay: Duration,
    /// Upper bound on a random addition to the delay. Frames keep their order.
    pub jitter: Duration,
    /// Percentage of frames that are lost at random in each direction.
    pub loss_percent: f64,
    /// Rate from the node in Mbit/s; `None` for no limit.
    pub up_mbit: Option<f64>,
    /// Rate to the node in Mbit/s; `None` for no limit.
    pub down_mbit: Option<f64>,
    /// Longest wait at a limited rate. A frame that would wait longer is dropped.
    pub queue: Duration,
    /// Size in bytes above which IP packets vanish without an ICMP error: a path MTU black hole.
    pub mtu: Option<usize>,
    /// True if no UDP passes.
    pub block_udp: bool,
    /// A node to and from which nothing passes.
    pub block_node: Option<usize>,
    /// True if nothing passes. Unlike with a cut cable, the node's interface stays up.
    pub outage: bool,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss_percent: 0.0,
            up_mbit: None,
            down_mbit: None,
            queue: Duration::from_millis(100),
            mtu: None,
            block_udp: false,
            block_node: None,
            outage: false,
        }
    }
}

impl Link {
    /// Returns a symmetric link whose queue holds one round trip, the usual size in routers, and at least 20 ms.
    pub fn wan(round_trip_ms: u64, loss_percent: f64, mbit: f64) -> Self {
        Self {
            delay: Duration::from_millis(round_trip_ms) / 2,
            loss_percent,
            up_mbit: Some(mbit),
            down_mbit: Some(mbit),
            queue: Duration::from_millis(round_trip_ms.max(20)),
            ..Self::default()
        }
    }

    /// Fails if a value is out of its range.
    pub fn validate(&self) -> Result<()> {
        ensure!(
            (0.0..=100.0).contains(&self.loss_percent),
            "loss is 0 to 100 percent, not {}",
            self.loss_percent
        );
        for mbit in [self.up_mbit, self.down_mbit].into_iter().flatten() {
            ensure!(
                mbit >= MBIT_MIN,
                "a rate is at least {MBIT_MIN} Mbit/s, not {mbit}; leave it out for no limit"
            );
        }
        let longest = self.delay.max(self.jitter).max(self.queue);
        ensure!(
            longest <= DELAY_MAX,
            "delay, jitter and queue are at most {DELAY_MAX:?}, not {longest:?}"
        );
        Ok(())
    }

    fn blocks(&self, frame: &[u8]) -> bool {
        let involves = |node| {
            frame
                .chunks(6)
                .take(2)
                .any(|address| address == SHOAL.mac(node))
        };
        self.outage
            || self
                .mtu
                .is_some_and(|mtu| frame.len().saturating_sub(ETHERNET_HEADER_BYTES) > mtu)
            || self.block_udp && Payload::of(frame) == Payload::Udp
            || self.block_node.is_some_and(involves)
    }
}

/// What a frame carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Payload {
    /// ARP, or its counterpart in IPv6.
    AddressResolution,
    Udp,
    Other,
}

impl Payload {
    /// Sources: RFC 791 for IPv4, RFC 8200 for IPv6, RFC 4861 for neighbour solicitations and advertisements.
    pub(super) fn of(frame: &[u8]) -> Self {
        let Some((header, packet)) = frame.split_first_chunk::<ETHERNET_HEADER_BYTES>() else {
            return Self::Other;
        };
        let byte = |offset: usize| packet.get(offset).copied().map(i32::from);
        match i32::from(u16::from_be_bytes([header[12], header[13]])) {
            libc::ETH_P_ARP => Self::AddressResolution,
            libc::ETH_P_IP if byte(9) == Some(libc::IPPROTO_UDP) => Self::Udp,
            libc::ETH_P_IPV6 => match byte(6).zip(byte(40)) {
                Some((libc::IPPROTO_UDP, _) | (libc::IPPROTO_FRAGMENT, libc::IPPROTO_UDP)) => {
                    Self::Udp
                }
                Some((libc::IPPROTO_ICMPV6, 135 | 136)) => Self::AddressResolution,
                _ => Self::Other,
            },
            _ => Self::Other,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    /// From the node to the switch.
    Up,
    Down,
}

/// The frames that are under way in one direction. Times count from any fixed moment.
pub(super) struct DelayLine {
    direction: Direction,
    bottleneck: Bottleneck,
    /// Each frame with the time at which it arrives, unless one before it is later.
    frames: VecDeque<(Duration, Vec<u8>)>,
    random: StdRng,
}

impl DelayLine {
    pub(super) fn new(direction: Direction, seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        Self {
            direction,
            bottleneck: Bottleneck::default(),
            frames: VecDeque::new(),
            random,
        }
    }

    /// Sends a frame over `link`, which may lose it.
    pub(super) fn push(&mut self, frame: &[u8], link: &Link, now: Duration) {
        let is_full = self.bottleneck.backlog(now) > link.queue || self.frames.len() >= FRAMES_MAX;
        if is_full || link.blocks(frame) || self.random.random_bool(link.loss_percent / 100.0) {
            return;
        }
        let mbit = match self.direction {
            Direction::Up => link.up_mbit,
            Direction::Down => link.down_mbit,
        };
        let sent = self.bottleneck.enqueue(frame.len(), mbit, now);
        let jitter = if link.jitter.is_zero() {
            Duration::ZERO
        } else {
            link.jitter.mul_f64(self.random.random())
        };
        self.frames
            .push_back((sent + link.delay + jitter, frame.to_vec()));
    }

    /// Returns the next frame if it has arrived.
    pub(super) fn pop(&mut self, now: Duration) -> Option<Vec<u8>> {
        self.next_arrival().filter(|at| *at <= now)?;
        self.frames.pop_front().map(|(_, frame)| frame)
    }

    pub(super) fn next_arrival(&self) -> Option<Duration> {
        self.frames.front().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends frames of 10,000 bits, one in each `interval`. Returns the time that each took which arrived.
    fn transit_times(
        link: Link,
        direction: Direction,
        frames: u32,
        interval: Duration,
    ) -> Vec<Duration> {
        let mut line = DelayLine::new(direction, 1);
        for number in 0..frames {
            line.push(
                &[&number.to_be_bytes()[..], &[0; 1246]].concat(),
                &link,
                interval * number,
            );
        }
        std::iter::from_fn(|| {
            let at = line.next_arrival()?;
            assert_eq!(line.pop(at - MS), None);
            Some(at - interval * u32::from_be_bytes(*line.pop(at)?.first_chunk()?))
        })
        .collect()
    }

    #[test]
    fn a_burst_leaves_at_the_rate_of_its_direction_and_overflows_the_queue() {
        let link = Link {
            delay: MS * 5,
            up_mbit: Some(1.0),
            queue: MS * 25,
            ..Link::default()
        };
        assert_eq!(
            transit_times(link, Direction::Up, 9, Duration::ZERO),
            [MS * 15, MS * 25, MS * 35]
        );
        assert_eq!(transit_times(link, Direction::Up, 9, MS * 10), [MS * 15; 9]);
        assert_eq!(
            transit_times(link, Direction::Down, 9, Duration::ZERO),
            [MS * 5; 9]
        );
    }

    #[test]
    fn loss_and_jitter_keep_to_their_settings() {
        let link = Link {
            delay: MS * 5,
            jitter: MS * 4,
            loss_percent: 3.0,
            ..Link::default()
        };
        let times = transit_times(link, Direction::Up, 10_000, MS * 10);
        assert!((9_650..9_750).contains(&times.len()), "{}", times.len());
        assert_eq!(
            [times.iter().min(), times.iter().max()].map(|time| time.unwrap().as_millis()),
            [5, 8]
        );
    }

    #[test]
    fn payloads_are_told_apart() {
        for (name, ether_type, fields, want) in [
            ("ARP", 0x0806_u16, &[][..], Payload::AddressResolution),
            ("TCP", 0x0800, &[(9, 6)], Payload::Other),
            ("UDP", 0x0800, &[(9, 17)], Payload::Udp),
            ("UDP in IPv6", 0x86dd, &[(6, 17)], Payload::Udp),
            (
                "a fragment of that",
                0x86dd,
                &[(6, 44), (40, 17)],
                Payload::Udp,
            ),
            (
                "a neighbour solicitation",
                0x86dd,
                &[(6, 58), (40, 135)],
                Payload::AddressResolution,
            ),
            (
                "an echo request",
                0x86dd,
                &[(6, 58), (40, 128)],
                Payload::Other,
            ),
        ] {
            let mut frame = [&[0; 12][..], &ether_type.to_be_bytes(), &[0; 48]].concat();
            fields
                .iter()
                .for_each(|(offset, value)| frame[ETHERNET_HEADER_BYTES + offset] = *value);
            assert_eq!(Payload::of(&frame), want, "{name}");
            assert_eq!(Payload::of(&frame[..13]), Payload::Other, "{name}");
        }
    }

    #[test]
    fn values_out_of_range_are_refused() {
        assert!(Link::wan(300, 3.0, 50.0).validate().is_ok());
        for (ms, loss, mbit) in [
            (1, 101.0, 1.0),
            (1, f64::NAN, 1.0),
            (1, 0.0, 0.0),
            (u64::MAX, 0.0, 1.0),
        ] {
            assert!(
                Link::wan(ms, loss, mbit).validate().is_err(),
                "{ms} {loss} {mbit}"
            );
        }
    }
}

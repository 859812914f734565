//! The simulated network: cut cables, broken connections, one-way loss and delay.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use shoal_control::core::Event;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::{Level, NodeId};

use super::{HostEvent, Sim, Situation};

impl Sim {
    /// Cuts a host's cable.
    pub fn cut(&mut self, index: usize) {
        if self.cut.insert(index) {
            super::trace::at(self.now.0, index);
            tracing::info!("cut off");
            self.cover(Situation::LinkCut);
        }
    }

    /// Reconnects a host's cable.
    pub fn heal(&mut self, index: usize) {
        if self.cut.remove(&index) {
            super::trace::at(self.now.0, index);
            tracing::info!("connected again");
        }
    }

    /// Holds back all messages that a host sends from now on, until [`Sim::deliver_from`].
    pub fn delay_from(&mut self, index: usize) {
        self.delayed.entry(index).or_default();
    }

    /// Delivers the messages that were held back since [`Sim::delay_from`].
    pub fn deliver_from(&mut self, index: usize) {
        for (to, message) in self.delayed.remove(&index).unwrap_or_default() {
            self.send(index, to, message);
        }
    }

    /// Sets the percentage of messages that are lost.
    pub fn set_loss(&mut self, percent: u8) {
        self.options.loss_percent = percent;
    }

    pub(super) fn linked(&self, a: usize, b: usize) -> bool {
        !self.cut.contains(&a) && !self.cut.contains(&b) && !self.blocked.contains(&(a, b))
    }

    pub(super) fn link(&self, a: usize, b: usize) -> u64 {
        self.links
            .get(&(a.min(b), a.max(b)))
            .copied()
            .unwrap_or_default()
    }

    /// Drops all messages from one host to another from now on.
    pub fn block(&mut self, from: usize, to: usize) {
        if self.blocked.insert((from, to)) {
            super::trace::at(self.now.0, from);
            tracing::info!("messages to n{to} are lost");
            self.cover(Situation::LinkCut);
        }
    }

    /// Ends all one-way loss. Both ends get a new connection, because the old one would have broken.
    pub fn unblock_all(&mut self) {
        if !self.blocked.is_empty() {
            tracing::info!("all links work again");
        }
        for (a, b) in std::mem::take(&mut self.blocked) {
            self.reset(a, b);
        }
    }

    /// Breaks the connection between two hosts, which loses all messages in flight, and opens a new one if the link
    /// works.
    pub fn reset(&mut self, a: usize, b: usize) {
        if a == b || !self.hosts[a].is_running() || !self.hosts[b].is_running() {
            return;
        }
        *self.links.entry((a.min(b), a.max(b))).or_default() += 1;
        for (at, peer) in [(a, b), (b, a)] {
            let node = self.hosts[peer].id;
            self.send_event(at, Event::PeerDown { node });
        }
        if self.linked(a, b) && self.linked(b, a) {
            self.open_link(a, b);
        }
    }

    /// Breaks the connection between two hosts if the link is dead. Real nodes notice that after some seconds.
    pub fn close_if_dead(&mut self, a: usize, b: usize) {
        if !self.linked(a, b) || !self.linked(b, a) {
            self.reset(a, b);
        }
    }

    /// Breaks the connections over all dead links.
    pub fn close_dead_links(&mut self) {
        for a in 0..self.len() {
            for b in 0..a {
                self.close_if_dead(a, b);
            }
        }
    }

    /// Returns whether one of two hosts keeps a link to the other.
    fn is_kept(&self, a: usize, b: usize) -> bool {
        self.keeps_link(a, b) || self.keeps_link(b, a)
    }

    fn keeps_link(&self, index: usize, peer: usize) -> bool {
        let kept = self.hosts[index].kept.as_ref();
        kept.is_none_or(|kept| kept.contains(&self.hosts[peer].id))
    }

    /// Opens and closes the links of a host whose members have changed. Real nodes close a link some seconds later.
    pub(super) fn keep_links(
        &mut self,
        index: usize,
        known: BTreeSet<NodeId>,
        far: &BTreeSet<NodeId>,
    ) {
        let kept: BTreeSet<NodeId> = known.difference(far).copied().collect();
        let Some(before) = &self.hosts[index].kept else {
            return;
        };

        let changed = before
            .symmetric_difference(&kept)
            .filter_map(|node| self.indices.get(node).copied());
        let changed: Vec<(usize, bool)> = changed
            .map(|peer| (peer, self.is_kept(index, peer)))
            .collect();

        self.hosts[index].kept = Some(kept);
        for (peer, was_kept) in changed {
            match (was_kept, self.is_kept(index, peer)) {
                (false, true) if self.hosts[peer].is_running() => self.open_link(index, peer),
                (true, false) => self.reset(index, peer),
                _ => {}
            }
        }
    }

    /// Connects two hosts that are up, unless neither wants that, one of them runs a version that the other one's
    /// cluster has left behind, or does not admit the other one.
    pub(super) fn open_link(&mut self, a: usize, b: usize) {
        if !self.is_kept(a, b) {
            return;
        }

        let required = self.hosts[a]
            .cluster_level()
            .max(self.hosts[b].cluster_level());
        if self.hosts[a].level.min(self.hosts[b].level) >= required {
            if self.admit_each_other(a, b) {
                self.connect(a, b);
            }
            return;
        }
        for (at, peer) in [(a, b), (b, a)] {
            let node = self.hosts[peer].id;
            self.send_event(at, Event::Incompatible { node });
        }
    }

    fn connect(&mut self, a: usize, b: usize) {
        self.report_link_path(a, b);
        for (at, peer) in [(a, b), (b, a)] {
            let up = Event::PeerUp {
                node: self.hosts[peer].id,
                granted: self.shown(at, peer),
            };
            let life = self.hosts[at].life;
            let peer = (peer, self.hosts[peer].life);
            self.queue(
                Duration::from_millis(5),
                at,
                HostEvent::Connected {
                    life,
                    peer,
                    event: Box::new(up),
                },
            );
        }
    }

    /// Breaks the connections of a host to those that cannot read this level.
    pub(super) fn disconnect_older_versions(&mut self, index: usize, level: Level) {
        for peer in 0..self.hosts.len() {
            if self.hosts[peer].is_running() && self.hosts[peer].level < level {
                self.reset(index, peer);
            }
        }
    }

    /// Returns whether a host knows of the daemon that runs on another one now. As in a real daemon, no answer to an
    /// earlier one reaches it.
    pub(super) fn is_connected_to(&self, index: usize, node: NodeId) -> bool {
        self.indices.get(&node).is_some_and(|peer| {
            self.hosts[index].peer_lives.get(peer) == Some(&self.hosts[*peer].life)
        })
    }

    pub(super) fn send(&mut self, from: usize, to: NodeId, message: PeerMessage) {
        if let Some(delayed) = self.delayed.get_mut(&from) {
            delayed.push((to, message));
            return;
        }
        let Some(peer) = self.indices.get(&to).copied() else {
            return;
        };
        if !self.hosts[peer].is_running() || !self.linked(from, peer) {
            return;
        }
        if message.level() > self.hosts[from].level.min(self.hosts[peer].level) {
            return;
        }

        if self.random.random_range(0..100) < self.options.loss_percent {
            self.cover(Situation::MessageLost);
            return;
        }
        let mut delay = self
            .random
            .random_range(0..=self.options.delay_max.as_millis() as u64);
        if self.options.loss_percent > 0 && self.random.random_range(0..100) < 5 {
            self.cover(Situation::MessageDelayed);
            delay += self.random.random_range(100..1_000);
        }

        // A connection preserves the order of its messages.
        let at =
            (self.now + self.transit(from, peer, Some(&message)) + Duration::from_millis(delay))
                .max(self.hosts[from].last_arrival(peer));
        self.hosts[from].set_last_arrival(peer, at);

        let event = Box::new(Event::Message {
            from: self.hosts[from].id,
            message,
        });
        let life = self.hosts[peer].life;
        let link = self.link(from, peer);
        self.queue(
            at.since(self.now),
            peer,
            HostEvent::Message {
                life,
                link,
                from,
                event,
            },
        );
    }
}

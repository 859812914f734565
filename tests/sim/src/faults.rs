//! Faults of simulated machines: crashes, pauses, wrong clocks, and the recovery of the cluster from one machine.

use std::time::Duration;

use rand::RngExt;
use shoal_control::core::Event;
use shoal_control::core::recovery::Recovered;
use shoal_protocol::write::WriteError;

use super::host::{DiskCopy, Host};
use super::{Sim, Situation, trace};

impl Sim {
    /// Kills a host's daemon. Its containers keep running.
    pub fn crash_daemon(&mut self, index: usize) {
        self.crash(index, false);
    }

    /// Kills a host's daemon and its containers.
    pub fn crash_machine(&mut self, index: usize) {
        self.crash(index, true);
    }

    /// Kills a host's daemon, and its containers too if `all` is true. Peers see the connection end unless the host is
    /// cut off.
    pub fn crash(&mut self, index: usize, all: bool) {
        self.cover(if all {
            Situation::MachineCrashed
        } else {
            Situation::DaemonCrashed
        });
        trace::at(self.now.0, index);
        tracing::info!(machine = all, "crashed");
        self.hosts[index].crash(all);

        let node = self.hosts[index].id;
        self.history.forget_observer(node, self.now);
        for peer in 0..self.hosts.len() {
            if peer != index && self.hosts[peer].is_running() && self.linked(index, peer) {
                self.queue_event(Duration::from_millis(2), peer, Event::PeerDown { node });
            }
        }
    }

    /// Lets a node tell the others that it leaves the cluster, and stops its machine.
    pub fn leave(&mut self, index: usize) {
        self.send_event(index, Event::Leave { restarting: false });
        self.run_for(Duration::from_millis(100));
        self.crash_machine(index);
    }

    /// Returns a copy of a machine's disk.
    pub fn copy_disk(&self, index: usize) -> DiskCopy {
        self.hosts[index].copy_disk()
    }

    /// Puts a machine whose daemon is down back to a copy of its disk.
    pub fn restore_disk(&mut self, index: usize, copy: DiskCopy) {
        self.hosts[index].restore_disk(copy);
    }

    /// Recovers the cluster from the state of one host, as `shoal recover` does.
    pub fn recover(&mut self, index: usize) -> Result<(), WriteError> {
        let now = self.hosts[index].clock(self.now());
        let random = self.random.random();
        let mut responding = self.hosts_where(Host::is_responsive);
        responding.retain(|peer| self.linked(index, *peer) && self.linked(*peer, index));
        let responding = responding.iter().map(|peer| self.hosts[*peer].id).collect();

        let control = self.hosts[index]
            .control()
            .expect("a node that runs is recovered");
        let recovered = control.recover(&responding, now, random)?;
        trace::at(self.now.0, index);
        tracing::info!("the cluster is recovered from the state of this node");
        self.begin_lineage(index, recovered);
        Ok(())
    }

    /// Recovers the cluster from a host whose cable is cut. Its restarted daemon finds no peer.
    pub fn recover_alone(&mut self, index: usize) -> Result<(), WriteError> {
        self.recover(index)?;
        // A simulated start connects to all hosts, and only then loses the messages.
        self.run_for(Duration::from_millis(10));
        (0..self.len()).for_each(|peer| self.reset(index, peer));
        Ok(())
    }

    /// Lets the cluster continue in the lineage that a host's decisions ask for.
    pub(super) fn supersede_strays(&mut self, index: usize) {
        let now = self.hosts[index].clock(self.now());
        let random = self.random.random();
        let succeeded = self.hosts[index]
            .control()
            .map(|control| control.supersede_strays(now, random));
        if let Some(Ok(recovered)) = succeeded {
            trace::at(self.now.0, index);
            tracing::info!("the cluster continues in a later lineage than a stray one");
            self.cover(Situation::StraySuperseded);
            self.begin_lineage(index, recovered);
        }
    }

    fn begin_lineage(&mut self, index: usize, recovered: Recovered) {
        self.crash_daemon(index);
        self.hosts[index].disk_recovered(recovered);
        self.start(index);
    }

    /// Makes a host's wall clock wrong by `hours`.
    pub fn set_time_of_day(&mut self, index: usize, hours: i64) {
        self.hosts[index].hours = hours;
    }

    /// Gives every host's clock its own rate, up to 0.5% fast or slow, so two clocks differ by at most 1%.
    pub fn set_clock_rates(&mut self) {
        for host in &mut self.hosts {
            host.set_drift(self.random.random_range(-5_000..=5_000), self.now);
        }
    }

    /// Pauses a host's daemon. Events that arrive meanwhile are handled after [`Sim::resume`].
    pub fn pause(&mut self, index: usize) {
        self.cover(Situation::DaemonPaused);
        trace::at(self.now.0, index);
        tracing::info!("paused");
        self.hosts[index].paused = true;
    }

    /// Resumes a paused daemon.
    pub fn resume(&mut self, index: usize) {
        trace::at(self.now.0, index);
        tracing::info!("resumed");
        self.hosts[index].paused = false;
        for event in std::mem::take(&mut self.hosts[index].held_back) {
            self.queue(Duration::ZERO, index, event);
        }
        self.wake_now(index);
    }

    /// Resumes all paused daemons.
    pub fn resume_all(&mut self) {
        for index in self.hosts_where(|host| host.paused) {
            self.resume(index);
        }
    }

    /// Kills all machines that run, as a power failure does.
    pub fn crash_all(&mut self) {
        for index in self.hosts_where(Host::is_running) {
            self.crash_machine(index);
        }
    }

    /// Starts the first daemon that is down, if there is one.
    pub(crate) fn start_one(&mut self) {
        if let Some(index) = self.hosts.iter().position(|host| !host.is_running()) {
            self.start(index);
        }
    }

    /// Ends all faults: daemons run, links work, disks have space.
    pub fn end_faults(&mut self) {
        self.set_loss(0);
        self.full_disks.clear();
        self.slow_disks.clear();
        self.unblock_all();

        for at in 0..self.len() {
            self.heal(at);
            self.repair_disk(at);
            if self.hosts[at].paused {
                self.resume(at);
            }
            if !self.hosts[at].is_running() {
                self.start(at);
            }
        }
    }
}

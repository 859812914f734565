//! The faults that `chaos`, `rivals` and `calls` of `scripts/lab` cause in a test cluster, and the flags that these
//! commands share. Each of them decides when a fault begins and ends, and what has to hold meanwhile.

use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::lab::{Lab, network};
use crate::wait::parse_duration;

/// Timeout until a new daemon answers.
const START_WAIT: Duration = Duration::from_secs(60);

/// Share of the packets that [`Fault::Loss`] drops.
const LOSS_PERCENT: u32 = 40;

/// Flags of a run with faults.
#[derive(Debug, clap::Args)]
pub struct RunArgs {
    /// Seed of the faults: equal seeds cause the same faults in the same order
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Duration of the run, such as 120s or 30m
    #[arg(long = "for", value_parser = parse_duration, default_value = "120s")]
    pub duration: Duration,
}

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Fault {
    /// Cut a node's cable
    Cut,
    /// Kill a daemon; its tasks keep running
    Kill,
    /// Stop a daemon and start it again
    Restart,
    /// Kill all processes of a node
    Crash,
    /// Suspend a daemon
    Pause,
    /// Drop all packets from one node to another
    Link,
    /// Drop 40% of the packets from one node to another
    Loss,
    /// Demote a manager and promote it again
    Role,
    /// Kill all processes of all nodes at once
    All,
}

/// A fault that lasts until [`ActiveFault::end`].
#[must_use]
pub struct ActiveFault<'a> {
    lab: &'a Lab,
    fault: Fault,
    at: usize,
    /// The time in which the fault took hold.
    pub onset: Range<Instant>,
}

impl Fault {
    /// Causes the fault at a node. If it drops packets, it drops those of the next node.
    pub fn begin(self, lab: &Lab, at: usize) -> Result<ActiveFault<'_>> {
        self.begin_between(lab, at, at % lab.config.nodes + 1)
    }

    /// Causes the fault at a node. If it drops packets, it drops those of `other`.
    pub fn begin_between(self, lab: &Lab, at: usize, other: usize) -> Result<ActiveFault<'_>> {
        let node = lab.node(at);
        // Cutting a cable takes some milliseconds, in which the node still accepts requests.
        let done = |()| Instant::now()..Instant::now();
        let onset = match self {
            Self::Cut => lab.cut(&[at]).map(done),
            Self::Kill => node.kill_daemon().map(done),
            Self::Restart => node.stop().map(done),
            Self::Crash => node.crash(),
            Self::Pause => node.pause().map(done),
            Self::Link => drop_packets(at, other, 100).map(done),
            Self::Loss => drop_packets(at, other, LOSS_PERCENT).map(done),
            Self::Role => {
                change_role(lab, at, "demote");
                Ok(done(()))
            }
            Self::All => lab
                .nodes()
                .try_for_each(|node| node.crash().map(drop))
                .map(done),
        }?;

        Ok(ActiveFault {
            lab,
            fault: self,
            at,
            onset,
        })
    }
}

impl ActiveFault<'_> {
    /// Ends the fault. Daemons that it ended answer again when this returns.
    pub fn end(self) -> Result<()> {
        let Self { lab, at, .. } = self;
        match self.fault {
            Fault::Cut => lab.heal(&[at]),
            Fault::Kill | Fault::Restart | Fault::Crash => {
                lab.node(at).start_and_wait(START_WAIT).map(drop)
            }
            Fault::Pause => lab.node(at).resume(),
            Fault::Link | Fault::Loss => run_nft(at, "delete table inet lost"),
            Fault::Role => {
                change_role(lab, at, "promote");
                Ok(())
            }
            Fault::All => {
                lab.nodes().try_for_each(|node| node.start())?;
                lab.nodes()
                    .try_for_each(|node| node.wait_answers(START_WAIT))
            }
        }
    }

    /// Ends the fault after it has lasted for `length`.
    pub fn end_after(self, length: Duration) -> Result<()> {
        std::thread::sleep(length);
        self.end()
    }
}

/// Promotes or demotes a node that began as a manager, through any node. If none accepts that, the roles stay.
fn change_role(lab: &Lab, at: usize, verb: &str) {
    let name = format!("n{}", at.min(lab.config.manager_count()));
    lab.nodes().any(|node| {
        node.shoal()
            .run(&["node", verb, &name])
            .is_ok_and(|output| output.code == 0)
    });
}

/// Makes a node drop a percentage of the packets that another node sends it.
fn drop_packets(at: usize, other: usize, percent: u32) -> Result<()> {
    run_nft(
        at,
        "add table inet lost; add chain inet lost input { type filter hook input priority 0; }",
    )?;
    if at == other {
        return Ok(());
    }

    let from = network::SHOAL.address(other);
    let share = if percent < 100 {
        format!("numgen random mod 100 < {percent} ")
    } else {
        String::new()
    };
    run_nft(
        at,
        &format!("add rule inet lost input ip saddr {from} {share}drop"),
    )
}

fn run_nft(at: usize, rules: &str) -> Result<()> {
    let namespace = network::SHOAL.namespace(at);
    let status = Command::new("ip")
        .args(["netns", "exec", &namespace, "nft", rules])
        .status()?;
    ensure!(status.success(), "failed to set packet rules of node {at}");
    Ok(())
}

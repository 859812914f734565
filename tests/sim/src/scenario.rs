//! The randomised scenarios, which both the test suites and `scripts/sim` run.

use std::fmt;

use clap::ValueEnum;

use crate::{
    Options, Report, Situation, clocks, combined, cuts, operator, outage, peers, rivals, storm,
    upgrades,
};

/// A workload with its faults and its checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// Clocks are wrong by up to 30 years while nodes restart and keys are replaced
    Clocks,
    /// Releases, restores and promotions on three peers meet all kinds of faults
    Combined,
    /// A minority is cut off for a while, without any other fault
    Cuts,
    /// A database fails over again and again
    Failovers,
    /// A release is repeated, and its lease holder or the next client dies after each step in turn
    Interruptions,
    /// A random operator works with a database's services, volumes and nodes while machines fail
    Operator,
    /// A tenth of the nodes lose their power at once
    Outage,
    /// Peers, or one manager and its workers, lose any node and then their quorum
    Peers,
    /// Clients compete for the same objects while all kinds of faults occur
    Rivals,
    /// Two clients deploy, roll back and remove one stack at random, and die at any point
    Stacks,
    /// Services are created and removed while nodes and links fail
    Storm,
    /// Nodes are upgraded and downgraded in any order, without any other fault
    Upgrades,
}

impl Scenario {
    /// Returns the default options of a seed, which also determines the size of the cluster.
    pub fn options(self, seed: u64) -> Options {
        let nodes = match self {
            Self::Clocks | Self::Upgrades => 3 + seed % 4,
            Self::Combined | Self::Interruptions | Self::Stacks => 3,
            Self::Cuts | Self::Rivals => 3 + seed % 5,
            Self::Failovers | Self::Operator => operator::MACHINES as u64,
            Self::Outage => 40,
            Self::Peers => 2 + seed / 2 % 7,
            Self::Storm => 3 + seed % 7,
        };
        Options::new(seed, nodes as usize)
    }

    /// Runs one seed to its end.
    pub fn run(self, options: Options) -> Report {
        match self {
            Self::Clocks => clocks::run(options),
            Self::Combined => combined::run(options),
            Self::Cuts => cuts::run(options),
            Self::Failovers => operator::run_failovers(options),
            Self::Interruptions => combined::interruptions::run(options),
            Self::Operator => operator::run(options),
            Self::Outage => outage::run(options),
            Self::Peers => peers::run(options),
            Self::Rivals => rivals::run(options),
            Self::Stacks => combined::team::run(options),
            Self::Storm => storm::run(options),
            Self::Upgrades => upgrades::run(options).report,
        }
    }

    /// Returns the situations without which a suite of this scenario proves nothing.
    pub fn required(self) -> &'static [Situation] {
        match self {
            Self::Clocks => clocks::REQUIRED,
            Self::Combined => combined::REQUIRED,
            Self::Cuts => cuts::REQUIRED,
            Self::Failovers => operator::REQUIRED_OF_FAILOVERS,
            Self::Interruptions => combined::interruptions::REQUIRED,
            Self::Operator => operator::REQUIRED,
            Self::Outage => outage::REQUIRED,
            Self::Peers => peers::REQUIRED,
            Self::Rivals => rivals::REQUIRED,
            Self::Stacks => combined::team::REQUIRED,
            Self::Storm => storm::REQUIRED,
            Self::Upgrades => upgrades::REQUIRED,
        }
    }
}

/// Formats the value of `--scenario`.
impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no scenario is hidden");
        f.write_str(value.get_name())
    }
}

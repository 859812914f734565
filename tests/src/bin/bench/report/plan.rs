//! The benchmarks of a report, with rounds and rows that fit into two hours on two cores.

/// What is measured, kept and repeated as a whole.
pub(super) struct Step {
    pub(super) name: &'static str,
    /// The arguments of `scripts/bench`, separated by spaces.
    pub(super) arguments: &'static str,
    /// An estimate of its duration.
    pub(super) minutes: f64,
}

/// The variables that change what a benchmark measures. The caller's values must not reach the tables.
pub(super) const ENVIRONMENT: [(&str, &str); 4] = [
    ("SHOAL_CONNECTIONS", "2000"),
    ("SHOAL_LAB_LOG", "info"),
    ("SHOAL_PATIENCE", "1"),
    ("SHOAL_STANDBY_FS", "ext4,xfs"),
];

/// The peers' failovers are steps of their own, as they take long and mostly wait. `crowd` comes last, because it
/// leaves the kernel most to clean up.
pub(super) const PLAN: &[Step] = &[
    Step {
        name: "placement",
        arguments: "placement",
        minutes: 0.4,
    },
    Step {
        name: "assign",
        arguments: "assign",
        minutes: 0.5,
    },
    Step {
        name: "assign-many",
        arguments: "assign-many",
        minutes: 1.0,
    },
    Step {
        name: "volume-move",
        arguments: "volume-move",
        minutes: 1.3,
    },
    Step {
        name: "pull",
        arguments: "pull",
        minutes: 1.2,
    },
    Step {
        name: "scale",
        arguments: "scale --swarm=2",
        minutes: 2.9,
    },
    Step {
        name: "update",
        arguments: "update --swarm=5",
        minutes: 2.8,
    },
    Step {
        name: "idle",
        arguments: "idle",
        minutes: 2.7,
    },
    Step {
        name: "ingress",
        arguments: "ingress",
        minutes: 4.8,
    },
    Step {
        name: "distance",
        arguments: "distance",
        minutes: 3.0,
    },
    Step {
        name: "https",
        arguments: "https --rounds=5",
        minutes: 3.8,
    },
    Step {
        name: "networks",
        arguments: "networks --driver=docker --ways=^(vxlan|stream|swarm|hosts-wireguard-go)$",
        minutes: 4.0,
    },
    Step {
        name: "stacks",
        arguments: "stacks",
        minutes: 6.0,
    },
    Step {
        name: "changes",
        arguments: "changes",
        minutes: 14.0,
    },
    Step {
        name: "shoal",
        arguments: "orchestrators --ways=^shoal",
        minutes: 6.0,
    },
    Step {
        name: "swarm",
        arguments: "orchestrators --ways=^swarm --rounds=6",
        minutes: 13.0,
    },
    Step {
        name: "nomad",
        arguments: "orchestrators --ways=^nomad --rounds=6",
        minutes: 27.0,
    },
    Step {
        name: "load-kill",
        arguments: "load-kill",
        minutes: 1.0,
    },
    Step {
        name: "load-cut",
        arguments: "load-cut",
        minutes: 1.0,
    },
    Step {
        name: "links-faults",
        arguments: "links --rows=^faults/(30ms-0%|120ms-1%-nat|300ms-3%)$",
        minutes: 4.5,
    },
    Step {
        name: "links-throughput",
        arguments: "links --rows=^throughput/(30ms-0%|30ms-1%|300ms-0%)$",
        minutes: 2.7,
    },
    Step {
        name: "rounds",
        arguments: "rounds --volumes=^(20000-files|300mb)$",
        minutes: 3.5,
    },
    Step {
        name: "crowd",
        arguments: "crowd",
        minutes: 3.5,
    },
];

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::Args;

    #[test]
    fn every_step_is_a_valid_command_line() {
        for step in PLAN {
            let words = ["bench"].into_iter().chain(step.arguments.split(' '));
            let args = Args::try_parse_from(words).unwrap();
            assert!(args.name.is_some(), "{}", step.name);
        }
    }
}

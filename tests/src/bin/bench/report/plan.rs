//! The benchmarks of a report, with rounds and rows that fit into an hour on two cores.

/// What is measured, kept and repeated as a whole.
pub(super) struct Step {
    pub(super) name: &'static str,
    /// The arguments of `scripts/bench`, separated by spaces.
    pub(super) arguments: &'static str,
    /// The same for the older version, if that is measured too.
    pub(super) baseline: Option<&'static str>,
    /// An estimate for both versions together.
    pub(super) minutes: f64,
}

/// The variables that change what a benchmark measures. The caller's values must not reach the tables.
pub(super) const ENVIRONMENT: [(&str, &str); 4] = [
    ("SHOAL_CONNECTIONS", "2000"),
    ("SHOAL_LAB_LOG", "info"),
    ("SHOAL_PATIENCE", "1"),
    ("SHOAL_STANDBY_FS", "ext4,xfs"),
];

/// Swarm's failover is a step of its own, as it takes long and mostly waits. `crowd` comes last, because it
/// leaves the kernel most to clean up.
pub(super) const PLAN: &[Step] = &[
    Step {
        name: "placement",
        arguments: "placement",
        baseline: None,
        minutes: 0.4,
    },
    Step {
        name: "assign",
        arguments: "assign",
        baseline: Some("assign"),
        minutes: 0.5,
    },
    Step {
        name: "assign-many",
        arguments: "assign-many",
        baseline: Some("assign-many"),
        minutes: 1.0,
    },
    Step {
        name: "volume-move",
        arguments: "volume-move",
        baseline: Some("volume-move"),
        minutes: 1.3,
    },
    Step {
        name: "pull",
        arguments: "pull",
        baseline: Some("pull"),
        minutes: 1.2,
    },
    Step {
        name: "scale",
        arguments: "scale --swarm=2",
        baseline: Some("scale"),
        minutes: 2.9,
    },
    Step {
        name: "update",
        arguments: "update --swarm=2",
        baseline: None,
        minutes: 2.8,
    },
    Step {
        name: "idle",
        arguments: "idle",
        baseline: Some("idle"),
        minutes: 2.7,
    },
    Step {
        name: "ingress",
        arguments: "ingress",
        baseline: Some("ingress --ways=^(ingress|haproxy|tunnel|haproxy-tls)$"),
        minutes: 4.8,
    },
    Step {
        name: "distance",
        arguments: "distance",
        baseline: Some("distance"),
        minutes: 3.0,
    },
    Step {
        name: "https",
        arguments: "https --rounds=3",
        baseline: None,
        minutes: 3.8,
    },
    Step {
        name: "networks",
        arguments: "networks --driver=docker --ways=^(vxlan|stream|swarm|hosts-wireguard-go)$",
        baseline: Some("networks --driver=docker --ways=^(vxlan|stream)$"),
        minutes: 4.0,
    },
    Step {
        name: "failover-crash",
        arguments: "failover-crash --rounds=6",
        baseline: Some("failover-crash --rounds=6"),
        minutes: 2.0,
    },
    Step {
        name: "swarm-crash",
        arguments: "failover-crash --rounds=0 --swarm=4",
        baseline: None,
        minutes: 3.8,
    },
    Step {
        name: "failover-cut",
        arguments: "failover-cut --rounds=6",
        baseline: Some("failover-cut --rounds=6"),
        minutes: 2.0,
    },
    Step {
        name: "load-kill",
        arguments: "load-kill",
        baseline: None,
        minutes: 1.0,
    },
    Step {
        name: "load-cut",
        arguments: "load-cut",
        baseline: None,
        minutes: 1.0,
    },
    Step {
        name: "links-faults",
        arguments: "links --rows=^faults/(30ms-0%|120ms-1%-nat|300ms-3%)$",
        baseline: None,
        minutes: 4.5,
    },
    Step {
        name: "links-throughput",
        arguments: "links --rows=^throughput/(30ms-0%|30ms-1%|300ms-0%)$",
        baseline: None,
        minutes: 2.7,
    },
    Step {
        name: "rounds",
        arguments: "rounds --volumes=^(20000-files|300mb)$",
        baseline: None,
        minutes: 3.5,
    },
    Step {
        name: "crowd",
        arguments: "crowd",
        baseline: None,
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
            for arguments in [step.arguments].into_iter().chain(step.baseline) {
                let words = ["bench"].into_iter().chain(arguments.split(' '));
                let args = Args::try_parse_from(words).unwrap();
                assert!(args.name.is_some(), "{arguments}");
            }
        }
    }
}

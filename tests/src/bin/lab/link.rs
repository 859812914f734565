//! `scripts/lab link` and `scripts/lab nat`: change a node's link and its router.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use shoal_tests::lab::{Link, Nat, Node};
use shoal_tests::wait::{parse_duration, wait_until};

/// Timeout until a new shaper answers.
const START_WAIT: Duration = Duration::from_secs(30);

/// Set the link between a node and the switch; what is not given is perfect
#[derive(Debug, clap::Args)]
pub(crate) struct LinkArgs {
    /// Number of the node, from 1
    pub(crate) i: usize,
    #[command(flatten)]
    properties: Properties,
    /// Let nothing pass for this long, then continue with the link as it was
    #[arg(long, value_parser = parse_duration, value_name = "DURATION", conflicts_with = "Properties")]
    outage: Option<Duration>,
}

#[derive(Debug, clap::Args)]
struct Properties {
    /// Delay in each direction, such as 15ms
    #[arg(long, value_parser = parse_duration, default_value = "0ms", value_name = "DURATION")]
    delay: Duration,
    /// Greatest random addition to the delay
    #[arg(long, value_parser = parse_duration, default_value = "0ms", value_name = "DURATION")]
    jitter: Duration,
    /// Packets that are lost in each direction
    #[arg(long, default_value_t = 0.0, value_name = "PERCENT")]
    loss: f64,
    /// Rate from the node in Mbit/s
    #[arg(long, value_name = "MBIT")]
    up: Option<f64>,
    /// Rate to the node in Mbit/s
    #[arg(long, value_name = "MBIT")]
    down: Option<f64>,
    /// Longest wait at a limited rate; packets that would wait longer are dropped
    #[arg(long, value_parser = parse_duration, default_value = "100ms", value_name = "DURATION")]
    queue: Duration,
    /// Drop larger IP packets, without an ICMP error
    #[arg(long, value_name = "BYTES")]
    mtu: Option<usize>,
    /// Drop all UDP
    #[arg(long)]
    block_udp: bool,
    /// Drop everything to and from this other node
    #[arg(long, value_name = "J")]
    block_node: Option<usize>,
}

/// Change the router of a node that was put behind NAT by 'up --nat'
#[derive(Debug, clap::Args)]
pub(crate) struct NatArgs {
    /// Number of the node, from 1
    pub(crate) i: usize,
    /// How new connections are translated
    #[arg(value_enum, required_unless_present = "new_address")]
    kind: Option<Nat>,
    /// Change the public address and print the new one; open connections fall silent
    #[arg(long)]
    new_address: bool,
}

pub(crate) fn link(node: Node<'_>, args: &LinkArgs) -> Result<()> {
    let Properties {
        delay,
        jitter,
        loss,
        up,
        down,
        queue,
        mtu,
        block_udp,
        block_node,
    } = args.properties;
    let link = Link {
        delay,
        jitter,
        loss_percent: loss,
        up_mbit: up,
        down_mbit: down,
        queue,
        mtu,
        block_udp,
        block_node,
        outage: false,
    };
    link.validate()?;
    let is_other = |index| index != node.index && (1..=node.lab.config.nodes).contains(&index);
    ensure!(
        block_node.is_none_or(is_other),
        "--block-node takes another of the nodes 1 to {}",
        node.lab.config.nodes
    );
    if !node.has_shaper() {
        start_shaper(node)?;
    }
    match args.outage {
        Some(duration) => node.interrupt(duration),
        None => node.set_link(link),
    }
}

/// Starts a shaper in a process of its own, as it has to outlive this command.
fn start_shaper(node: Node<'_>) -> Result<()> {
    let log = node.dir().join("shaper-errors");
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg("--dir")
        .arg(&node.lab.config.dir)
        .args(["shape", &node.index.to_string()]);
    command
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(&log)?);
    let mut child = command.spawn()?;
    wait_until("the shaper runs", START_WAIT, || {
        Ok(node.has_shaper() || child.try_wait()?.is_some())
    })?;
    ensure!(
        node.has_shaper(),
        "the shaper has ended: {}",
        fs::read_to_string(log)?.trim()
    );
    Ok(())
}

pub(crate) fn nat(node: Node<'_>, args: &NatArgs) -> Result<()> {
    if let Some(kind) = args.kind {
        node.set_nat(kind)?;
    }
    if args.new_address {
        println!("{}", node.change_address()?);
    }
    Ok(())
}

/// Parses `I` or `I=KIND`.
pub(crate) fn parse_nat(text: &str) -> Result<(usize, Nat), String> {
    let (index, kind) = text.split_once('=').unwrap_or((text, "masquerade"));
    let index = index
        .parse()
        .map_err(|_| format!("'{index}' is not the number of a node"))?;
    let unknown =
        |_| format!("'{kind}' is not a kind of NAT: use masquerade, symmetric or one-to-one");
    Ok((index, Nat::from_str(kind, false).map_err(unknown)?))
}

//! `scripts/lab`: creates a test cluster of real nodes on one machine, causes faults in it, and checks what it
//! does then.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use shoal_tests::lab::{Driver, Lab, LabConfig, Nat, Shaper};
use shoal_tests::pack_image;

mod calls;
mod chaos;
mod demo;
mod fuzz;
mod link;
mod record_release;
mod rivals;

/// Timeout until a new daemon answers.
const START_WAIT: Duration = Duration::from_secs(30);

/// Run real shoal nodes on one machine: node I has network namespace shoal-I and address 10.78.0.I
#[derive(Debug, Parser)]
#[command(name = "lab")]
struct Args {
    /// Directory of the test cluster: node I has its socket at DIR/nI/shoal.sock and its data at DIR/nI/data
    #[arg(long, global = true, env = "SHOAL_LAB_DIR", default_value_os_t = std::env::temp_dir().join("shoal-lab"))]
    dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start N nodes as one cluster, with the demo image on each
    Up {
        /// Number of nodes
        n: usize,
        /// Number of managers; the first nodes become managers (default: 3, or all if fewer)
        #[arg(long)]
        managers: Option<usize>,
        /// Start equal peers from one configuration, instead of managers and workers with tokens
        #[arg(long, conflicts_with_all = ["managers", "bare"])]
        peers: bool,
        /// Container driver of the nodes
        #[arg(long, value_enum, default_value_t = Driver::Embedded)]
        driver: Driver,
        /// Start the daemons without a cluster
        #[arg(long)]
        bare: bool,
        /// Number of nodes up to which all are linked to each other
        #[arg(long, value_name = "NODES")]
        mesh_limit: Option<usize>,
        /// Put node I behind a router; KIND is masquerade (default), symmetric or one-to-one
        #[arg(long, value_name = "I[=KIND]", value_parser = link::parse_nat)]
        nat: Vec<(usize, Nat)>,
    },
    /// Kill all processes and remove everything
    Down,
    /// Kill daemon, tasks and engine of a node at once (SIGKILL)
    Crash {
        /// Number of the node, from 1
        i: usize,
    },
    /// Kill the daemon of a node; its tasks keep running
    Kill {
        /// Number of the node, from 1
        i: usize,
    },
    /// Stop the daemon of a node (SIGTERM); its tasks keep running
    Stop {
        /// Number of the node, from 1
        i: usize,
    },
    /// Start the daemon of a node and its engine, and wait until the daemon answers
    Start {
        /// Number of the node, from 1
        i: usize,
    },
    /// Cut the cable of a node; several nodes move to a second switch, where they reach only each other
    Cut {
        /// Numbers of the nodes, from 1
        #[arg(required = true)]
        i: Vec<usize>,
    },
    /// Reconnect the cables of nodes; of all nodes if none is given
    Heal {
        /// Numbers of the nodes, from 1
        i: Vec<usize>,
    },
    Link(link::LinkArgs),
    Nat(link::NatArgs),
    /// Carry the frames of a node's link until the test cluster is removed
    #[command(hide = true)]
    Shape {
        /// Number of the node, from 1
        i: usize,
    },
    /// Suspend the daemon of a node (SIGSTOP)
    Pause {
        /// Number of the node, from 1
        i: usize,
    },
    /// Resume a suspended daemon (SIGCONT)
    Resume {
        /// Number of the node, from 1
        i: usize,
    },
    /// Run a command in the network namespace of a node
    Exec {
        /// Number of the node, from 1
        i: usize,
        /// Command with its arguments
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Run the command line client against a node
    Shoal {
        /// Number of the node, from 1
        i: usize,
        /// Arguments of the client
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    Chaos(chaos::Args),
    Calls(calls::Args),
    Rivals(rivals::Args),
    Fuzz(fuzz::Args),
    #[command(hide = true)]
    Demo(demo::Args),
    #[command(hide = true)]
    RecordRelease(record_release::Args),
    /// Pack a static program as the demo image
    #[command(hide = true)]
    PackImage {
        /// The program
        binary: PathBuf,
        /// The archive to write
        output: PathBuf,
    },
}

fn main() -> ExitCode {
    match run(Args::parse()) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("lab: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: Args) -> Result<ExitCode> {
    match args.command {
        Command::Up {
            n,
            managers,
            peers,
            driver,
            bare,
            mesh_limit,
            nat,
        } => {
            let mut config = LabConfig::new(&args.dir, n, driver)?;
            if !peers {
                config.use_roles();
                config.managers = managers.or(config.managers);
            }
            (config.bare, config.mesh_limit) = (bare, mesh_limit);
            config.nat = nat.into_iter().collect();
            up(Lab::create(config)?)?;
        }
        Command::Down => {
            if args.dir.join("lab.json").exists() {
                Lab::open(&args.dir)?.down()?;
            }
        }
        Command::Crash { i } => node_of(&args.dir, i)?.node(i).crash().map(drop)?,
        Command::Kill { i } => node_of(&args.dir, i)?.node(i).kill_daemon()?,
        Command::Stop { i } => node_of(&args.dir, i)?.node(i).stop()?,
        Command::Start { i } => drop(node_of(&args.dir, i)?.node(i).start_and_wait(START_WAIT)?),
        Command::Cut { i } => Lab::open(&args.dir)?.cut(&i)?,
        Command::Heal { i } => Lab::open(&args.dir)?.heal(&i)?,
        Command::Link(flags) => link::link(node_of(&args.dir, flags.i)?.node(flags.i), &flags)?,
        Command::Nat(flags) => link::nat(node_of(&args.dir, flags.i)?.node(flags.i), &flags)?,
        Command::Shape { i } => Shaper::insert(node_of(&args.dir, i)?.node(i))?.run()?,
        Command::Pause { i } => node_of(&args.dir, i)?.node(i).pause()?,
        Command::Resume { i } => node_of(&args.dir, i)?.node(i).resume()?,
        Command::Exec { i, command } => {
            let (program, arguments) = command.split_first().expect("clap requires a command");
            return Err(node_of(&args.dir, i)?.node(i).exec(program, arguments));
        }
        Command::Shoal { i, arguments } => {
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let output = node_of(&args.dir, i)?.node(i).shoal().run(&arguments)?;
            print!("{}", output.stdout);
            eprint!("{}", output.stderr);
            return Ok(ExitCode::from(u8::try_from(output.code).unwrap_or(1)));
        }
        Command::Chaos(flags) if flags.has_own_cluster() => {
            return chaos::run_site(unused(&args.dir)?, &flags).map(exit_code);
        }
        Command::Chaos(flags) => return chaos::run(&Lab::open(&args.dir)?, &flags).map(exit_code),
        Command::Calls(flags) => return calls::run(Lab::open(&args.dir)?, &flags).map(exit_code),
        Command::Rivals(flags) => return rivals::run(Lab::open(&args.dir)?, &flags).map(exit_code),
        Command::Fuzz(flags) => fuzz::run(unused(&args.dir)?, &flags)?,
        Command::Demo(flags) => demo::run(&args.dir, &flags)?,
        Command::RecordRelease(flags) => record_release::run(unused(&args.dir)?, &flags)?,
        Command::PackImage { binary, output } => pack_image::run(&binary, &output)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn exit_code(has_held: bool) -> ExitCode {
    if has_held {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns `dir` for a command that makes a test cluster of its own, which must not replace the user's.
fn unused(dir: &Path) -> Result<&Path> {
    ensure!(
        !dir.join("lab.json").exists(),
        "{} has a test cluster: remove it with 'scripts/lab down'",
        dir.display()
    );
    Ok(dir)
}

/// Starts the daemons of a new test cluster. If that fails, takes the test cluster down again.
fn up(lab: Lab) -> Result<()> {
    let started = if lab.config.bare {
        lab.nodes()
            .try_for_each(|node| node.start_and_wait(START_WAIT).map(|_| ()))
    } else {
        lab.form().and_then(|()| lab.load_image())
    };
    if let Err(error) = started {
        lab.print_logs();
        lab.down()?;
        return Err(error);
    }
    for node in lab.nodes() {
        println!(
            "n{} {} {}",
            node.index,
            node.address(),
            node.socket().display()
        );
    }
    Ok(())
}

fn node_of(dir: &Path, index: usize) -> Result<Lab> {
    let lab = Lab::open(dir)?;
    ensure!(
        (1..=lab.config.nodes).contains(&index),
        "there are nodes 1 to {}",
        lab.config.nodes
    );
    Ok(lab)
}

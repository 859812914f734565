//! DNS resolution in containers, with many variants of the host's resolv.conf(5), its DNS servers and the service's DNS
//! settings.
//!
//! A container looks up names with glibc and with musl. The result has to be the same with both drivers, and the same
//! as with Docker Engine alone, where a container called `web` stands for the service. A difference is part of the
//! table, with its reason.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use futures::future::OptionFuture;
use shoal_protocol::spec::container::Dns;

use super::machine::{Machine, on_a_machine, output_of};
use super::name_servers::{Behaviour, HOST, WILDCARD_ADDRESS, serve};
use super::network::run;
use super::overlay::{NETWORK, address, attachment, plan};
use super::*;

/// The DNS servers of the machine and of its network, each with its behaviour.
const SERVERS: [(&str, Behaviour); 9] = [
    ("192.168.53.1", Behaviour::Answers),
    ("192.168.53.2", Behaviour::Wildcard),
    ("192.168.53.3", Behaviour::Refuses),
    ("192.168.53.4", Behaviour::Fails),
    ("192.168.53.5", Behaviour::Silent),
    ("192.168.53.6", Behaviour::Truncates),
    ("192.168.53.7", Behaviour::RefusesIpv6),
    ("127.0.0.1", Behaviour::Answers),
    ("fd00:53::1", Behaviour::Answers),
];

/// Last part of the virtual address of the service `web`, and of the container that stands for it.
const WEB: u8 = 254;

/// Names and what they lead to: `service`, `host`, `remote_host` or `unknown`.
type Found = &'static [(&'static str, &'static str)];

/// How Docker Engine alone compares.
enum WithEngine {
    Same,
    /// It finds something else, for this reason.
    Finds(Found, &'static str),
    /// It cannot be compared, for this reason.
    NotTried(&'static str),
}
use WithEngine::{Finds, NotTried, Same};

struct Condition {
    name: &'static str,
    /// The machine's resolv.conf.
    machine: &'static str,
    /// Flags of `docker run` with the settings of the service.
    flags: &'static str,
    /// True if the container is in one of the cluster's networks.
    in_network: bool,
    /// First argument of the program.
    before: &'static str,
    /// False if musl is left out: it has no TCP before version 1.2.4, and times out after a refusal.
    musl: bool,
    found: Found,
    with_engine: WithEngine,
}

const fn condition(name: &'static str, machine: &'static str, found: Found) -> Condition {
    Condition {
        name,
        machine,
        flags: "",
        in_network: true,
        before: "",
        musl: true,
        found,
        with_engine: Same,
    }
}

const FINDS_BOTH: Found = &[("web", "service"), ("host.example", "host")];
const FINDS_WEB: Found = &[("web", "service")];
const FINDS_HOST: Found = &[("host.example", "host")];

/// Reason for a difference.
const SEARCHED_FIRST: &str = "with 'ndots' the engine's containers ask the machine's domains first, which have a host of that name, too";
const LOOPBACK: &str = "the engine's containers ask public servers if the machine's are on loopback or have IPv6 addresses";
const SLOW: &str = "the engine waits for a server for 4 s, and musl for all of them for 5 s";

const CONDITIONS: &[Condition] = &[
    condition("one server", "nameserver 192.168.53.1\n", FINDS_BOTH),
    condition(
        "comments, tabs and lines that mean nothing",
        "# a\n;b\nnameserver\nnameserver x\nnameserver\t192.168.53.1 #c\r\n",
        FINDS_BOTH,
    ),
    condition("no settings at all", "", FINDS_WEB),
    condition(
        "a search domain with a wildcard",
        "search corp.example\nnameserver 192.168.53.2\n",
        FINDS_WEB,
    ),
    condition(
        "a silent server and a search domain",
        "search corp.example\nnameserver 192.168.53.5\n",
        FINDS_WEB,
    ),
    condition(
        "a server that fails and a search domain",
        "search corp.example\nnameserver 192.168.53.4\n",
        FINDS_WEB,
    ),
    condition(
        "the first server refuses",
        "nameserver 192.168.53.3\nnameserver 192.168.53.1\n",
        FINDS_BOTH,
    ),
    condition(
        "the first server fails",
        "nameserver 192.168.53.4\nnameserver 192.168.53.1\n",
        FINDS_BOTH,
    ),
    Condition {
        with_engine: NotTried(SLOW),
        ..condition(
            "the first server is silent",
            "nameserver 192.168.53.5\nnameserver 192.168.53.1\n",
            FINDS_BOTH,
        )
    },
    Condition {
        musl: false,
        ..condition(
            "answers that need TCP",
            "nameserver 192.168.53.6\n",
            FINDS_BOTH,
        )
    },
    Condition {
        musl: false,
        ..condition(
            "a server without IPv6",
            "nameserver 192.168.53.7\n",
            FINDS_BOTH,
        )
    },
    condition("a server on loopback", "nameserver 127.0.0.1\n", FINDS_BOTH),
    Condition {
        with_engine: NotTried(LOOPBACK),
        ..condition(
            "a server with an IPv6 address",
            "nameserver fd00:53::1\n",
            FINDS_BOTH,
        )
    },
    Condition {
        before: "--serve ",
        ..condition(
            "a DNS server in the container",
            "nameserver 192.168.53.1\n",
            FINDS_BOTH,
        )
    },
    Condition {
        with_engine: Finds(&[("web", "stranger")], SEARCHED_FIRST),
        ..condition(
            "dots and a search domain",
            "options ndots:2\nsearch corp.example\nnameserver 192.168.53.2\n",
            FINDS_WEB,
        )
    },
    condition(
        "no dots, said by the machine",
        "options ndots:0\nnameserver 192.168.53.1\n",
        FINDS_BOTH,
    ),
    Condition {
        flags: "--dns-option ndots:1",
        ..condition(
            "dots, said by the service",
            "nameserver 192.168.53.1\n",
            FINDS_BOTH,
        )
    },
    Condition {
        flags: "--dns-option ndots:0",
        ..condition(
            "no dots, said by the service",
            "nameserver 192.168.53.1\n",
            FINDS_BOTH,
        )
    },
    Condition {
        flags: "--dns 192.168.53.1",
        ..condition(
            "a server of the service",
            "nameserver 192.168.53.3\n",
            FINDS_BOTH,
        )
    },
    Condition {
        flags: "--dns-search .",
        ..condition(
            "no search domains for the service",
            "search corp.example\nnameserver 192.168.53.1\n",
            FINDS_BOTH,
        )
    },
    Condition {
        in_network: false,
        ..condition(
            "one server, no network",
            "nameserver 192.168.53.1\n",
            FINDS_HOST,
        )
    },
    Condition {
        in_network: false,
        with_engine: NotTried(LOOPBACK),
        ..condition(
            "a server on loopback, no network",
            "nameserver 127.0.0.1\n",
            FINDS_HOST,
        )
    },
    Condition {
        in_network: false,
        with_engine: NotTried(LOOPBACK),
        ..condition(
            "a server with an IPv6 address, no network",
            "nameserver fd00:53::1\n",
            FINDS_HOST,
        )
    },
];

#[test]
#[ignore = "needs root and Docker Engine"]
fn names_lead_to_the_same_whatever_the_machine_asks() {
    on_a_machine(async |machine| {
        for (address, behaviour) in SERVERS {
            if address.contains(':') {
                // Otherwise nothing can bind to the address until a worker of the kernel has looked for duplicates.
                run(&format!("ip address add {address} dev lo nodad"))?;
            } else if !address.starts_with("127.") {
                run(&format!("ip address add {address} dev lo"))?;
            }
            serve(address.parse()?, behaviour)?;
        }
        let image = TestImage::from_layer("shoal-test/resolve:latest", &layer()?)?;
        machine.load(&image).await?;
        machine.load(&machine.node.image).await?;
        machine
            .engine
            .docker(&["network", "create", "--subnet", "10.0.2.0/24", "plain"])?;
        let address = format!("10.0.2.{WEB}");
        let web = [
            "run",
            "--detach",
            "--name",
            "web",
            "--network",
            "plain",
            "--ip",
            &address,
        ];
        machine
            .engine
            .docker(&[&web[..], &[&machine.node.image.reference, "sleep", "1000"]].concat())?;

        let mut faults = Vec::new();
        plan_all(machine);
        for (number, condition) in CONDITIONS.iter().enumerate() {
            fs::write("/etc/resolv.conf", condition.machine)?;
            let began = Instant::now();
            faults.extend(
                compare(machine, &image, number, condition)
                    .await
                    .context(condition.name)?,
            );
            println!("{:?} {}", began.elapsed(), condition.name);
            if let Finds(_, reason) | NotTried(reason) = condition.with_engine {
                println!("  differs with Docker Engine: {reason}");
            }
        }
        ensure!(faults.is_empty(), "{}", faults.join("\n"));
        Ok(())
    });
}

/// Builds a layer with a shell and with the program that looks up names, once for each C library.
fn layer() -> anyhow::Result<Vec<u8>> {
    let directory = tempfile::tempdir()?;
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/drivers/embedded/resolve.c"
    );
    let mut layer = tar::Builder::new(Vec::new());
    for (library, compiler) in [("glibc", "cc"), ("musl", "musl-gcc")] {
        let program = directory.path().join(library);
        // The linker warns that a static glibc loads further libraries for names that are not in files or DNS.
        let built = Command::new(compiler)
            .args(["-static", "-O1", "-o"])
            .arg(&program)
            .arg(source)
            .output();
        let built = built.with_context(|| format!("no {compiler}: install Debian's musl-tools"))?;
        ensure!(
            built.status.success(),
            "{}",
            String::from_utf8_lossy(&built.stderr)
        );
        layer.append_path_with_name(&program, format!("bin/{library}"))?;
    }
    layer.append_path_with_name(fs::canonicalize("/bin/busybox")?, "bin/sh")?;
    Ok(layer.into_inner()?)
}

/// Returns the task that looks up names under a condition, for a node, and the last part of its address in the network.
fn task(node: &NodeIdentity, number: usize) -> (u8, TaskId) {
    (
        number as u8 + 2,
        TaskId(node.id.0.wrapping_add(number as u128 + 100)),
    )
}

/// Makes the tasks of all conditions and the service `web` known to the networks of both drivers' nodes.
fn plan_all(machine: &Machine) {
    for (node, overlay) in [
        (&machine.node.identity, &machine.node.overlay),
        (&machine.docker_node, &machine.docker_overlay),
    ] {
        let mut plan = plan(
            &(0..CONDITIONS.len())
                .map(|number| task(node, number))
                .collect::<Vec<_>>(),
        );
        for (number, condition) in CONDITIONS.iter().enumerate() {
            let servers = settings(condition.flags).nameservers;
            if !servers.is_empty() {
                plan.servers.insert(task(node, number).1, servers);
            }
        }
        let network = plan.networks.get_mut(&NETWORK).expect("the test's network");
        network
            .names
            .insert("web".to_owned(), BTreeSet::from([address(WEB)]));
        overlay.apply(plan);
    }
}

/// Looks up names with both drivers and with the engine alone. Returns what is not as it should be.
async fn compare(
    machine: &Machine,
    image: &TestImage,
    number: usize,
    condition: &Condition,
) -> anyhow::Result<Vec<String>> {
    let names = condition
        .found
        .iter()
        .map(|(name, _)| *name)
        .collect::<Vec<_>>()
        .join(" ");
    let with_musl = if condition.musl {
        format!("; musl {names}")
    } else {
        String::new()
    };
    let script = format!("glibc {}{names}{with_musl}", condition.before);
    let plan = |node: &NodeIdentity| {
        let (last, task) = task(node, number);
        let mut plan = ContainerPlan {
            task,
            node: node.id,
            ..machine.node.plan(0, &script)
        };
        plan.spec.image.clone_from(&image.reference);
        plan.spec.dns = settings(condition.flags).into();
        plan.attachments = condition
            .in_network
            .then(|| attachment(last))
            .into_iter()
            .collect();
        plan
    };
    let embedded = plan(&machine.node.identity);
    let docker = plan(&machine.docker_node);
    let network = if condition.in_network {
        "plain"
    } else {
        "bridge"
    };
    let flags = ["run --rm --network", network, condition.flags].join(" ");
    let alone = [
        &flags.split_whitespace().collect::<Vec<_>>()[..],
        &[&image.reference, "sh", "-c", &script],
    ]
    .concat();
    let (is_tried, with_engine) = match condition.with_engine {
        Same => (true, condition.found),
        Finds(found, _) => (true, found),
        NotTried(_) => (false, condition.found),
    };
    let (embedded, docker, alone) = tokio::join!(
        output_of(&machine.embedded, &embedded),
        // Outside the cluster's networks its containers have the engine's own settings.
        OptionFuture::from(
            (is_tried || condition.in_network).then(|| output_of(&machine.docker, &docker))
        ),
        OptionFuture::from(is_tried.then(|| machine.engine.docker_async(&alone))),
    );
    let results = [
        ("the embedded driver", Some(embedded), condition.found),
        ("the docker driver", docker, condition.found),
        ("Docker Engine", alone, with_engine),
    ];
    let faults = results.into_iter().filter_map(|(with, lines, want)| {
        let lines: Vec<String> = match lines? {
            Ok(lines) => lines.iter().map(|line| meaning(line)).collect(),
            Err(error) => vec![format!("{error:#}")],
        };
        let of_musl = if condition.musl { want } else { &[] };
        let want: Vec<String> = want
            .iter()
            .chain(of_musl)
            .map(|(name, found)| format!("{name} {found}"))
            .collect();
        (lines != want).then(|| format!("{}, with {with}: {lines:?}, not {want:?}", condition.name))
    });
    Ok(faults.collect())
}

/// Returns a line of the program's output with the meaning of the address.
fn meaning(line: &str) -> String {
    let Some((name, address)) = line.split_once(' ') else {
        return line.to_owned();
    };
    let found = match address.parse::<Ipv4Addr>() {
        Ok(HOST) => "host",
        Ok(WILDCARD_ADDRESS) => "stranger",
        Ok(address) if address.octets()[3] == WEB => "service",
        Ok(_) | Err(_) => address,
    };
    format!("{name} {found}")
}

/// Returns the settings that flags of `docker run` stand for.
fn settings(flags: &str) -> Dns {
    let mut dns = Dns::default();
    let words: Vec<&str> = flags.split_whitespace().collect();
    for pair in words.chunks(2) {
        let list = match pair[0] {
            "--dns" => &mut dns.nameservers,
            "--dns-search" => &mut dns.search,
            _ => &mut dns.options,
        };
        list.push(pair[1].to_owned());
    }
    dns
}

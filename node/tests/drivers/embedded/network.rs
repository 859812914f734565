//! The containers' network: which packets pass, and which settings of the host it changes.

use super::*;

/// Returns `disable_ipv6` and `accept_ra` of each interface of the host but loopback.
fn ipv6_settings() -> anyhow::Result<BTreeMap<String, [String; 2]>> {
    let mut settings = BTreeMap::new();
    for entry in fs::read_dir("/proc/sys/net/ipv6/conf")? {
        let entry = entry?;
        let interface = entry.file_name().to_string_lossy().into_owned();
        if !["all", "default", "lo"].contains(&&*interface) {
            let read = |setting| {
                fs::read_to_string(entry.path().join(setting)).map(|value| value.trim().to_owned())
            };
            settings.insert(interface, [read("disable_ipv6")?, read("accept_ra")?]);
        }
    }
    Ok(settings)
}

/// With the kernel's defaults, a container that sends router advertisements becomes the default route of its host and
/// neighbours.
///
/// Guards against CVE-2020-13401, CVE-2024-32473: containers have IPv6 unasked.
#[test]
#[ignore = "needs root"]
fn no_interface_has_ipv6() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let off = || ["1", "0"].map(str::to_owned);
        let plan = node.plan(
            1,
            "cd /proc/sys/net/ipv6/conf/eth0; cat disable_ipv6 accept_ra; sleep 1000",
        );
        start(&driver, &plan).await?;
        let lines = driver
            .logs(
                plan.task,
                LogQuery {
                    follow: true,
                    ..LogQuery::default()
                },
            )
            .await?;
        let inside: Vec<String> = lines
            .take(2)
            .map(|line| {
                String::from_utf8_lossy(&line.unwrap().bytes)
                    .trim()
                    .to_owned()
            })
            .collect()
            .await;
        ensure!(inside == off(), "in the container: {inside:?}");
        let settings = ipv6_settings()?;
        ensure!(
            settings.len() == 2 && settings.values().all(|found| *found == off()),
            "on the host: {settings:?}"
        );

        // These are the settings that an earlier version left.
        drop(driver);
        for interface in settings.keys() {
            fs::write(
                format!("/proc/sys/net/ipv6/conf/{interface}/disable_ipv6"),
                "0",
            )?;
        }
        let driver = node.open().await?;
        let settings = ipv6_settings()?;
        ensure!(
            settings.values().all(|found| *found == off()),
            "after an update: {settings:?}"
        );
        node.close(driver).await
    });
}

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Another machine, on a network `192.168.N.0/24` with this one.
pub(crate) struct Neighbour {
    process: std::process::Child,
    number: u8,
}

impl Neighbour {
    pub(crate) fn new(number: u8) -> anyhow::Result<Self> {
        let process = Command::new("unshare")
            .args(["--net", "sleep", "1000"])
            .spawn()?;
        let neighbour = Self { process, number };
        let pid = neighbour.process.id().to_string();
        let start = Instant::now();
        while fs::read_link(format!("/proc/{pid}/ns/net"))?
            == fs::read_link("/proc/thread-self/ns/net")?
        {
            ensure!(start.elapsed() < TIMEOUT, "it has no network of its own");
            std::thread::sleep(Duration::from_millis(5));
        }
        run(&format!(
            "ip link add side{number} type veth peer name eth0 netns {pid}"
        ))?;
        run(&format!(
            "ip address add 192.168.{number}.1/24 dev side{number}"
        ))?;
        run(&format!("ip link set side{number} up"))?;
        neighbour.run(&format!(
            "ip address add {}/24 dev eth0",
            neighbour.address()
        ))?;
        neighbour.run("ip link set eth0 up")?;
        neighbour.run(&format!("ip route add default via 192.168.{number}.1"))?;
        Ok(neighbour)
    }

    pub(crate) fn address(&self) -> String {
        format!("192.168.{}.2", self.number)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    pub(crate) fn run(&self, command: &str) -> anyhow::Result<()> {
        run(&format!(
            "nsenter --net --target {} {command}",
            self.process.id()
        ))
    }

    fn reaches(&self, address: &str) -> bool {
        self.run(&format!("busybox ping -c 1 -W 1 {address}"))
            .is_ok()
    }
}

impl Drop for Neighbour {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

pub(crate) fn run(command: &str) -> anyhow::Result<()> {
    let mut words = command.split(' ');
    let output = Command::new(words.next().context("no program")?)
        .args(words)
        .output()?;
    ensure!(
        output.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Starts a container that answers requests, and returns its address.
async fn start_server(node: &Node, driver: &EmbeddedDriver) -> anyhow::Result<String> {
    let running = start(driver, &node.plan(1, "sleep 1000")).await?;
    Ok(running.address.context("no address")?.to_string())
}

/// Returns true if a new container reaches an address.
async fn container_reaches(
    node: &Node,
    driver: &EmbeddedDriver,
    number: u128,
    address: &str,
) -> anyhow::Result<bool> {
    let plan = node.plan(
        number,
        &format!("ping -c 1 -W 2 {address} >/dev/null && echo reached"),
    );
    Ok(output(driver, &plan).await? == ["reached"])
}

#[test]
#[ignore = "needs root"]
fn a_host_forwards_for_its_containers_alone() {
    isolated(async {
        let public = Neighbour::new(1)?;
        let private = Neighbour::new(2)?;
        fs::write(FORWARDING, "0")?;
        let (node, driver) = Node::new().await?;
        let container = start_server(&node, &driver).await?;
        ensure!(
            container_reaches(&node, &driver, 2, &private.address()).await?,
            "containers have a way out"
        );
        ensure!(
            !public.reaches(&container),
            "nobody has a way to containers"
        );
        ensure!(!public.reaches(&private.address()), "the host is a router");
        drop(driver);
        let driver = node.open().await?;
        ensure!(
            !public.reaches(&private.address()),
            "the host is a router since the daemon was restarted"
        );
        ensure!(
            container_reaches(&node, &driver, 3, &private.address()).await?,
            "containers still have a way out"
        );
        run("nft add rule ip filter FORWARD iifname side* accept")?;
        ensure!(
            public.reaches(&private.address()),
            "others may have rules for what they forward"
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_host_that_is_a_router_keeps_forwarding() {
    isolated(async {
        let public = Neighbour::new(1)?;
        let private = Neighbour::new(2)?;
        fs::write(FORWARDING, "1")?;
        let (node, driver) = Node::new().await?;
        let container = start_server(&node, &driver).await?;
        ensure!(public.reaches(&private.address()));
        ensure!(
            !public.reaches(&container),
            "nobody has a way to containers"
        );
        node.close(driver).await?;
        // Docker Engine sets rules like these, which would cut containers off from other networks.
        run("nft add table ip filter")?;
        run(
            "nft add chain ip filter FORWARD { type filter hook forward priority 0 ; policy drop ; }",
        )?;
        let (node, driver) = Node::new().await?;
        ensure!(
            container_reaches(&node, &driver, 1, &private.address()).await?,
            "containers have a way out"
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn without_nftables_only_the_host_reaches_containers() {
    // SAFETY: only the mounts, and what goes with them, are separated from the process's other threads.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }
        .expect("tests need root");
    isolated(async {
        run("mount --make-rprivate /")?;
        let nft = String::from_utf8(
            Command::new("sh")
                .args(["-c", "command -v nft"])
                .output()?
                .stdout,
        )?;
        run(&format!("mount --bind /dev/null {}", nft.trim()))?;
        let neighbour = Neighbour::new(1)?;
        fs::write(FORWARDING, "1")?;
        let (node, driver) = Node::new().await?;
        let failure = driver.setup_failure().context("nobody is told")?;
        ensure!(failure.contains("install nftables"), "{failure}");
        let container = start_server(&node, &driver).await?;
        run(&format!("busybox ping -c 1 -W 5 {container}"))?;
        ensure!(
            !neighbour.reaches(&container),
            "nobody else has a way to containers"
        );
        ensure!(!container_reaches(&node, &driver, 2, &neighbour.address()).await?);

        run(&format!("umount {}", nft.trim()))?;
        let retried = async {
            while driver.setup_failure().is_some() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), retried)
            .await
            .context("the setup is not retried")?;
        ensure!(
            driver.limitations().is_empty(),
            "{:?}",
            driver.limitations()
        );
        ensure!(
            container_reaches(&node, &driver, 3, &neighbour.address()).await?,
            "containers have a way out"
        );
        ensure!(
            !neighbour.reaches(&container),
            "nobody has a way to containers"
        );
        node.close(driver).await
    });
}

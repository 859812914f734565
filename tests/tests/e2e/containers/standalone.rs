//! `docker run` and its relatives on a node's socket. The same is expected of both drivers, so Docker Engine shows what
//! is right. What only a node without an engine does comes after that.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use shoal_containers::conformance::TestImage;
use shoal_tests::lab::{Driver, Lab, Node};
use shoal_tests::shoal::run;
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, check, cluster};

/// What every script can use: `box` runs a container and removes it, `serve NAME FLAGS…` starts one that answers with
/// its name at port 80, `get URL` asks from the machine, `show NAME FIELD` inspects, and `limits NAME` prints those of
/// memory and processes.
const PRELUDE: &str = r#"
    box() { docker run --rm "$@"; }
    serve() {
      docker run -d --name "$@" --stop-timeout 0 $IMAGE sh -c "echo $1 >/index.html; exec busybox httpd -f -h /" >/dev/null
    }
    get() { busybox wget -q -O - "$1"; }
    show() { docker inspect -f "{{$2}}" "$1"; }
    limits() {
      docker exec "$1" sh -c 'cd /sys/fs/cgroup; cat memory.max pids.max 2>/dev/null || cat memory/memory.limit_in_bytes pids/pids.max'
    }
    refused() { ! "$@" 2>error && grep -io "$WORDS" error | head -1; }
"#;

/// A script of the shell, and the words that it prints. One that begins with `?` is repeated until it prints them.
type Step = (&'static str, &'static str);

const STREAMS: &[Step] = &[
    (
        "box $IMAGE sh -c 'echo out; echo err >&2; exit 3' 2>error; echo $?; cat error",
        "out 3 err",
    ),
    ("echo typed | box -i $IMAGE cat", "typed"),
    ("box -t $IMAGE busybox tty", "/dev/pts/0"),
    ("box $IMAGE busybox seq 100000 | wc -l", "100000"),
    (
        "box $IMAGE nosuch 2>/dev/null; echo $?; box $IMAGE /bin 2>/dev/null; echo $?",
        "127 126",
    ),
    (
        "box -e A=1 -w /new -u 7:8 -h box --entrypoint sh $IMAGE -c 'echo $A $PWD $(id -u) $(id -g) $(hostname)'",
        "1 /new 7 8 box",
    ),
    (
        "box $IMAGE busybox mount -t tmpfs none /tmp 2>/dev/null || echo denied",
        "denied",
    ),
    (
        "docker create --name logs --log-opt max-size=1m $IMAGE sh >/dev/null; show logs .HostConfig.LogConfig.Type; docker rm logs",
        "json-file logs",
    ),
    ("?docker ps -aq | wc -l", "0"),
];

const LIVES: &[Step] = &[
    (
        "docker create --name once $IMAGE sh -c 'cat /in/note; echo run >>/runs; cat /runs' >/dev/null; show once .State.Status",
        "created",
    ),
    (
        "mkdir in; echo copied >in/note; docker cp in once:/ && docker start -a once",
        "copied run",
    ),
    (
        "docker start -a once; docker logs once | wc -l; docker cp once:/runs - | tar -xO",
        "copied run run 5 run run",
    ),
    (
        "WORDS='already in use'; refused docker create --name once $IMAGE",
        "already in use",
    ),
    (
        "?docker events --since 0 --until 0s -f container=once -f event=attach --format {{.Action}}",
        "attach attach",
    ),
    (
        "docker rename once twice; docker ps -a --format {{.Names}}; docker wait twice; docker rm twice",
        "twice 0 twice",
    ),
    (
        "docker run -d --name fails --restart on-failure:2 $IMAGE sh -c 'echo run; exit 1' >/dev/null",
        "",
    ),
    (
        "?show fails .State.Status; show fails .RestartCount; docker logs fails",
        "exited 2 run run run",
    ),
    (
        "docker run -d --name stays --restart always --stop-timeout 0 $IMAGE sh -c 'ls /ran && exec sleep 1000; touch /ran' >/dev/null",
        "",
    ),
    (
        "?show stays .RestartCount; docker exec stays ls /ran",
        "1 /ran",
    ),
    ("WORDS='running'; refused docker rm stays", "running"),
    (
        "docker restart stays; docker stop stays; show stays .State.Status; show stays .State.ExitCode",
        "stays stays exited 137",
    ),
    (
        "docker events --since 0 --until 0s --filter container=fails --format {{.Action}}",
        "create start die start die start die",
    ),
    (
        "docker container prune -f | grep -c '^[0-9a-f]\\{64\\}'; docker ps -aq",
        "2",
    ),
];

const CHANGES: &[Step] = &[
    (
        "serve held -m 32m --health-cmd true --health-interval 100ms --health-timeout 1s --health-retries 1",
        "",
    ),
    ("?show held .State.Health.Status", "healthy"),
    (
        "docker pause held; show held .State.Status; docker ps -qf status=paused | wc -l",
        "held paused 1",
    ),
    (
        "WORDS=paused; refused docker exec held true; refused docker pause held; refused docker start held",
        "paused paused paused",
    ),
    (
        "docker unpause held; docker exec held echo runs",
        "held runs",
    ),
    ("?show held .State.Health.Status", "healthy"),
    (
        "docker update -m 128m --memory-swap 256m --pids-limit 50 --restart always held >/dev/null; show held .HostConfig.Memory",
        "134217728",
    ),
    (
        "limits held; docker restart held; limits held",
        "134217728 50 held 134217728 50",
    ),
    (
        "docker pause held; docker stop held; show held .State.Status",
        "held held exited",
    ),
    (
        "docker start held; docker pause held; docker rm -f held",
        "held held held",
    ),
];

const IMAGES: &[Step] = &[
    (
        "box -d --name seed $IMAGE sh -c 'mkdir -p /o/p /q; touch /o/p/a /q/a /r /s /u; exec sleep 99' >/dev/null",
        "",
    ),
    ("?docker exec seed ls /u", "/u"),
    (
        "docker commit seed base >/dev/null; docker kill seed",
        "seed",
    ),
    (
        "docker run -d --name work -e A=1 -v /v --stop-timeout 0 base sh -c \
         'rm -r /o /r /s; mkdir /o /s; echo new >/o/n; ln /o/n /o/m; mv /q /t; chown 7 /u; touch /v/f; exec sleep 99' >/dev/null",
        "",
    ),
    ("?docker exec work ls /v", "f"),
    (
        "docker diff work | sort -k2 | grep ' /[n-rt-v]'",
        "C /o A /o/m A /o/n D /o/p D /q D /r A /t A /t/a C /u A /v",
    ),
    (
        "docker export work | tar -t | grep -c '^o/n\\|^v/f\\|^proc/1\\|^r$'",
        "1",
    ),
    (
        "docker commit -m why -c 'ENV B=2' -c 'CMD echo $A $B' work made:1 >/dev/null; box made:1",
        "1 2",
    ),
    (
        "show work .State.Status; docker history --format {{.Comment}} made:1 | head -1",
        "running why",
    ),
    (
        "docker stop work; docker commit work made:2 >/dev/null",
        "work",
    ),
    (
        "for tag in 1 2; do box made:$tag sh -c 'cat /o/m; stat -c %u /u; find /[o-t] /v | grep -v ^/[ps][a-z] | sort'; done",
        "new 7 /o /o/m /o/n /s /t /t/a /v new 7 /o /o/m /o/n /s /t /t/a /v",
    ),
    (
        "docker export work | gzip -1 | docker import -c 'LABEL a=b' - flat >/dev/null; box flat cat /o/n",
        "new",
    ),
    (
        "docker images -f label=a=b --format {{.Repository}}; docker images -q 'ma*' | wc -l",
        "flat 2",
    ),
    (
        "docker tag flat other; docker images 'fl*' --format {{.Repository}}; docker rmi other >/dev/null",
        "flat",
    ),
    (
        "for side in since before; do docker images -f $side=made:2 'fl*' --format $side; done",
        "since",
    ),
    (
        "?docker events --since 0 --until 0s -f type=image -f event=import -f event=tag --format {{.Action}} | tail -2",
        "import tag",
    ),
    (
        "docker save made:1 >made.tar; docker rm -v work; docker rmi made:1 made:2 flat base >/dev/null",
        "work",
    ),
    (
        "docker load -q -i made.tar >/dev/null; box made:1 cat /o/n; docker images -qf dangling=true",
        "new",
    ),
];

const VOLUMES: &[Step] = &[
    (
        "box -v data:/d $IMAGE sh -c 'echo kept >/d/f'; box -v data:/e:ro $IMAGE sh -c 'cat /e/f; touch /e/g 2>/dev/null || echo ro'",
        "kept ro",
    ),
    ("box -v $PWD/made:/m $IMAGE touch /m/f; ls made", "f"),
    (
        "docker create --name holder -v /a -v empty:/b $IMAGE >/dev/null; docker cp in/note holder:/a; docker cp in/note holder:/b",
        "",
    ),
    (
        "box --volumes-from holder $IMAGE cat /a/note /b/note; docker volume ls -q | wc -l",
        "copied copied 3",
    ),
    (
        "box -v /a $IMAGE echo; docker rm -v holder; docker volume ls -q",
        "holder data empty",
    ),
];

const NETWORKS: &[Step] = &[
    (
        "docker network create shop >/dev/null; docker network create --internal --subnet 10.99.0.0/24 back >/dev/null",
        "",
    ),
    (
        "serve web --network shop --network-alias www -p 8081:80 -p 127.0.0.1::80; serve db --network back --ip 10.99.0.9",
        "",
    ),
    (
        "?get $NODE:8081; get $(docker port web 80 | grep ^127)",
        "web web",
    ),
    (
        "get $NODE:$(docker port web 80 | grep ^127 | cut -d: -f2) 2>/dev/null || echo closed",
        "closed",
    ),
    (
        "WORDS='already allocated'; refused box -p 8081:80 $IMAGE echo",
        "already allocated",
    ),
    (
        "box --network shop $IMAGE sh -c \"wget -qO- web; wget -qO- www; wget -qO- $NODE:8081\"",
        "web web web",
    ),
    (
        "box --network shop --link web:old $IMAGE wget -qO- old",
        "web",
    ),
    (
        "box --network shop $IMAGE busybox nc -w 1 10.99.0.9 80 </dev/null 2>/dev/null || echo apart",
        "apart",
    ),
    (
        "docker exec db busybox ip route | grep -c '^default.*eth1'; docker exec db busybox nc -w 1 $NODE 8081 2>/dev/null || echo inside",
        "0 inside",
    ),
    (
        "docker network connect back web; docker exec web wget -qO- db; docker exec db wget -qO- web; get $NODE:8081",
        "db web web",
    ),
    (
        "docker network inspect back -f '{{len .Containers}} {{.Driver}} {{.Scope}}'",
        "2 bridge local",
    ),
    (
        "docker network disconnect back web; docker exec web ls /sys/class/net | grep eth",
        "eth0",
    ),
    (
        "WORDS='active endpoints'; refused docker network rm shop",
        "active endpoints",
    ),
    ("docker restart web", "web"),
    ("?get $NODE:8081", "web"),
];

/// The container `web` of [`NETWORKS`] still runs.
const AFTER_THE_DAEMON: &[Step] = &[
    (
        "?get $NODE:8081; box --network shop $IMAGE wget -qO- www",
        "web web",
    ),
    (
        "docker rm -f db; docker network prune -f | grep -x 'back\\|shop'",
        "db back",
    ),
];

const BEFORE_POWER_LOSS: &[Step] = &[
    // Docker Engine 20.10 fails at this on a machine that lacks a capability.
    (
        "box --privileged $IMAGE sh -c 'busybox mount -t tmpfs none /sys/kernel && ls /dev/kmsg'",
        "/dev/kmsg",
    ),
    (
        "serve always --restart unless-stopped --network shop -p 8082:80; docker exec always touch /mine",
        "",
    ),
    (
        "docker network create old >/dev/null; docker create --name late --network old $IMAGE ls /sys/class/net >/dev/null",
        "",
    ),
    (
        "docker network rm old; docker network create old >/dev/null; docker network connect old late; docker start -a late; docker rm late",
        "old eth0 lo late",
    ),
    (
        "WORDS=link-local-ip; refused box --network shop --link-local-ip 169.254.1.1 $IMAGE echo",
        "link-local-ip",
    ),
    (
        "serve stopped --restart unless-stopped; docker stop stopped",
        "stopped",
    ),
];

const AFTER_POWER_LOSS: &[Step] = &[
    (
        "?get $NODE:8082; docker exec always ls /mine; docker ps --format {{.Names}}",
        "always /mine always",
    ),
    (
        "docker service create -d --name clash --no-resolve-image --stop-grace-period 0s -p 8082:80 $IMAGE sleep 1000 >/dev/null",
        "",
    ),
    (
        "?$SHOAL status 2>&1 | grep -o 'a standalone container has this port'; get $NODE:8082",
        "a standalone container has this port always",
    ),
    (
        "docker network create --subnet 10.0.7.0/24 own >/dev/null; serve hidden --network own",
        "",
    ),
    (
        "docker network create -d overlay --subnet 10.0.7.0/24 wins >/dev/null",
        "",
    ),
    (
        "docker service create -d --no-resolve-image --stop-grace-period 0s --network wins $IMAGE sleep 1000 >/dev/null",
        "",
    ),
    (
        "?$SHOAL status 2>&1 | grep -o 'own (10.0.7.0/24) are cut off'; docker exec hidden ls /sys/class/net",
        "own (10.0.7.0/24) are cut off lo",
    ),
    (
        "docker rm -f hidden; docker swarm leave --force >/dev/null",
        "hidden",
    ),
    (
        "docker ps -a --format {{.State}}",
        "exited restarting exited",
    ),
    ("WORDS='shoal init'; refused box $IMAGE echo", "shoal init"),
    ("docker rm stopped; docker ps -aq | wc -l", "stopped 2"),
    ("docker swarm init >/dev/null", ""),
    (
        "?get $NODE:8082; box --network shop $IMAGE wget -qO- always",
        "always always",
    ),
];

#[test]
#[ignore = "needs root"]
fn a_user_runs_containers_on_a_node() -> Result<()> {
    on_a_node(Driver::Embedded, |node| {
        follow(node, BEFORE_POWER_LOSS)?;
        node.crash()?;
        node.start_and_wait(START_WAIT)?;
        follow(node, AFTER_POWER_LOSS)
    })
}

fn on_a_node(driver: Driver, then: impl FnOnce(Node<'_>) -> Result<()>) -> Result<()> {
    let lab = cluster(1, driver, |_| {})?;
    lab.form()?;
    let work = |lab: &Lab| {
        let node = lab.node(1);
        fs::write(node.dir().join("busybox.tar"), TestImage::build()?.archive)?;
        follow(node, &[("docker load -q -i busybox.tar >/dev/null", "")])?;
        [STREAMS, LIVES, CHANGES, IMAGES, VOLUMES, NETWORKS]
            .into_iter()
            .try_for_each(|steps| follow(node, steps))?;
        node.kill_daemon()?;
        node.start_and_wait(START_WAIT)?;
        follow(node, AFTER_THE_DAEMON)?;
        then(node)
    };
    check(&lab, work(&lab))
}

/// Runs scripts on a node's machine, in its directory.
pub fn follow(node: Node<'_>, steps: &[Step]) -> Result<()> {
    let namespace = node
        .namespace()
        .context("the node has no namespace of its own")?;
    let host = format!("unix://{}", node.socket().display());
    for (script, want) in steps {
        let fits = || {
            let mut command = Command::new("nsenter");
            command
                .arg(format!("--net={}", namespace.display()))
                .args(["bash", "-c"]);
            command
                .arg(format!("{PRELUDE}{}", script.trim_start_matches('?')))
                .current_dir(node.dir());
            command.env("DOCKER_HOST", &host).env(
                "SHOAL",
                format!("{} -H {host}", node.shoal().binary.display()),
            );
            command
                .env("NODE", node.address().to_string())
                .env("IMAGE", "shoal-test/busybox");
            let got = run(command, WAIT)?;
            let is_wanted =
                got.stdout.split_whitespace().eq(want.split_whitespace()) && got.code == 0;
            ensure!(is_wanted, "{script}: {got:?}, not {want:?}");
            Ok(true)
        };
        if script.starts_with('?') {
            wait_until(script, WAIT, fits).map(drop)
        } else {
            fits().map(drop)
        }?;
    }
    Ok(())
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_user_runs_containers_on_a_node_on_the_docker_driver() -> Result<()> {
        on_a_node(Driver::Docker, |_| Ok(()))
    }
}

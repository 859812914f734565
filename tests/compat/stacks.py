"""Deploys stack files as people write them, each until it is whole, and removes it: stacks.py stacks SOCKET. Prints what came of each.

The files are in tests/stacks, and stay as they are: what they name and a test machine has not is made first, which is images (see
`images.py`), external networks, secrets and configs, labels of nodes, and Docker's socket for those who mount it. Some run always,
all with SHOAL_COMPAT_WHOLE.
"""

import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

import images
import yaml

STACKS = pathlib.Path(__file__).parents[1] / "stacks"
LOG = STACKS.parents[1] / "target/compat-suites/log"
QUICK = "voting-app traefik-whoami portainer-agent wordpress-secrets kafka".split()
WHOLE_SECONDS = 60
GONE_SECONDS = 60
# What tasks mount of their host and an engine that was just installed has not, or has elsewhere.
HOST = "mkdir -p /host/var/lib/docker/volumes /host/var/lib/docker/containers; touch /host/run/docker.sock; touch -a /host/etc/timezone"
DOCKER_SOCKET = pathlib.Path("/run/docker.sock")
VARIABLE = re.compile(r"\$\{(\w+)(?::?-([^}]*))?\}")
LABEL = re.compile(r"node\.labels\.([^ =!]+) *== *(\S+)")


class Client:
    """Docker's client, told what to do with one node."""

    def __init__(self, socket):
        # What is not compared: how long it took, and why a task failed.
        log = LOG / f"stacks-{pathlib.Path(socket).parts[-3]}.txt"
        log.parent.mkdir(parents=True, exist_ok=True)
        self.log = log.open("w", encoding="utf-8", buffering=1)
        self.words = ["docker", "-H", f"unix://{socket}"]
        self.env = os.environ | {"DOCKER_CLI_HINTS": "false"}

    def run(self, *words, given=None):
        command = [*self.words, *words]
        return subprocess.run(command, capture_output=True, text=True, check=False, cwd=STACKS, env=self.env, input=given)

    def lines(self, *words):
        return self.run(*words).stdout.splitlines()

    def must(self, *words, given=None):
        done = self.run(*words, given=given)
        if done.returncode:
            sys.exit(f"docker {' '.join(words)}: {done.stderr}")


def wait(condition, seconds):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
    return True


def read(name):
    """Returns a file with variables replaced by their defaults and anchors by what they stand for."""
    text = (STACKS / f"{name}.yml").read_text(encoding="utf-8")
    return yaml.safe_load(VARIABLE.sub(lambda found: found[2] or "", text))


def external_name(key, thing):
    """Returns how an object is called that shall be there before; of old files the name stands below `external`."""
    external = thing.get("external")
    return external.get("name") if isinstance(external, dict) else thing.get("name", key) if external else None


def leave(docker):
    """Leaves the swarm, of which the engine must keep no network: the next swarm would want its addresses."""
    docker.run("swarm", "leave", "--force")
    left = [name for name in docker.lines("network", "ls", "--format", "{{.Name}}") if name.startswith("shoal-")]
    if left:
        sys.exit(f"networks are left of a swarm that is gone: {' '.join(left)}")


def prepare(docker, files):
    """Makes a swarm and everything that the files take for granted."""
    leave(docker)
    docker.must("swarm", "init")
    names = {service["image"] for file in files.values() for service in file["services"].values()} | {"busybox"}
    with tempfile.NamedTemporaryFile(suffix=".tar") as archive:
        images.pack(archive.name, names)
        docker.must("load", "-q", "-i", archive.name)
    for kind, words in {"networks": ["-d", "overlay"], "secrets": [], "configs": []}.items():
        wanted = [thing for file in files.values() for thing in (file.get(kind) or {}).items()]
        for name in {external_name(key, thing or {}) for key, thing in wanted} - {None, "host"}:
            given = [] if kind == "networks" else ["-"]
            docker.must(kind[:-1], "create", *words, name, *given, given="made for a test")
    labels = set(LABEL.findall(str(files).replace("'", " ")))
    docker.must("node", "update", *(f"--label-add={name}={value}" for name, value in labels), *docker.lines("node", "ls", "-q"))
    mount = "--mount=type=bind,source=/,target=/host"
    docker.must("service", "create", "-d", "-q", "--name=host", "--restart-condition=none", mount, "busybox", "sh", "-c", HOST)
    state = ["service", "ps", "host", "--format", "{{.CurrentState}} {{.Error}}"]
    if not wait(lambda: any(line.startswith("Complete") for line in docker.lines(*state)), WHOLE_SECONDS):
        sys.exit(f"the host was not prepared: {docker.lines(*state)}")
    docker.must("service", "rm", "host")


def counted(docker, words):
    """Lists services once each global one wants replicas. Swarm counts none while a failed task waits for its restart."""
    lines = []

    def wanted():
        lines[:] = docker.lines(*words)
        return not any(" global 0/0" in line for line in lines)

    wait(wanted, WHOLE_SECONDS)
    return lines


def deploy(docker, name):
    """Yields what the client says, and what runs in the end."""
    done = docker.run("stack", "deploy", "-c", f"{name}.yml", name)
    said = (done.stdout + done.stderr).splitlines()
    # The order of services is that of a map.
    yield from sorted(line for line in said if line and "--detach" not in line)
    services = ["stack", "services", name, "--format", "{{.Name}} {{.Mode}} {{.Replicas}} {{.Ports}}"]

    def whole():
        counts = [re.search(r" (\S+) (\d+)/(\d+)", line) for line in docker.lines(*services)]
        # A global service has no replicas for a moment.
        is_whole = [count and count[2] == count[3] and count.group(1, 2) != ("global", "0") for count in counts]
        return bool(is_whole) and all(is_whole)

    is_whole = done.returncode == 0 and wait(whole, WHOLE_SECONDS)
    yield from sorted(counted(docker, services))
    if not is_whole:
        # Each runtime has its own words for the same failure.
        print(*docker.lines("stack", "ps", name, "--no-trunc", "--format", "{{.Name}}: {{.Error}}"), sep="\n", file=docker.log)
    yield "whole" if is_whole else "not whole"


def remove(docker, name):
    if docker.run("stack", "rm", name).returncode:
        return "not removed"
    label = f"label=com.docker.stack.namespace={name}"
    left = [["network", "ls", "-q", "--filter", label], ["service", "ls", "-q", "--filter", label]]
    # Ports and memory are free when the tasks are gone, too.
    gone = wait(lambda: not any(docker.lines(*words) for words in left) and not docker.lines("node", "ps", "-q", "self"), GONE_SECONDS)
    return "removed" if gone else "not gone"


def main(socket):
    docker = Client(socket)
    names = sorted(file.stem for file in STACKS.glob("*.yml")) if os.environ.get("SHOAL_COMPAT_WHOLE") else QUICK
    names = os.environ.get("SHOAL_COMPAT_STACKS", "").split() or names
    files = {name: read(name) for name in names}
    had_socket = DOCKER_SOCKET.exists()
    try:
        prepare(docker, files)
        for name in names:
            print("##", name, flush=True)
            began = time.monotonic()
            for line in deploy(docker, name):
                print(line)
            deployed = time.monotonic()
            print(remove(docker, name), flush=True)
            print(f"{name}: {deployed - began:.1f} s, {time.monotonic() - deployed:.1f} s", file=docker.log)
        leave(docker)
    finally:
        if not had_socket:
            DOCKER_SOCKET.unlink(missing_ok=True)


if __name__ == "__main__":
    main(sys.argv[2])

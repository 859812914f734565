"""Runs a public client's own tests, as they were published, against one node: suite.py NAME SOCKET. Prints one line per test.

`suites.txt` names the archives, which `scripts/compat` unpacks. SUITE says which of their tests run; SHOAL_COMPAT_WHOLE has those
run that take long, too. A daemon, and images that the tests pull, are there before: `images.py` makes them. What a test said is in
`target/compat-suites/log`.
"""

import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import xml.etree.ElementTree
from functools import partial

import images
from relay import Relay

SUITES = pathlib.Path(__file__).parents[2] / "target/compat-suites"
TEST_SECONDS = 120
IMAGES = (
    "alpine alpine:3.10 busybox python python:3.13-alpine python:3.14-alpine "
    "quay.io/ansible/docker-test-containers:busybox quay.io/ansible/docker-test-containers:alpine3.8"
).split()

# The client of aiodocker's tests starts a daemon of its own, in a container. This one says that it did: the one that is tested.
DOCKER = """#!/bin/sh
case "$*" in
  "compose "*" ps -q "*) echo daemon ;;
  "port "*) echo "0.0.0.0:${DOCKER_HOST##*:}" ;;
esac
"""

WHOLE = bool(os.environ.get("SHOAL_COMPAT_WHOLE"))
# What is quick, and what else there is.
AIODOCKER = "swarm nodes".split() + "services secrets configs".split() * WHOLE
# ROLE or ROLE/FILE: what is around the files of two roles ends by restarting this machine's own Docker Engine.
ANSIBLE = ["docker_secret"] + WHOLE * (
    "docker_config docker_node_info docker_swarm_info docker_swarm_service_info docker_stack_info docker_stack docker_stack_task_info "
    "docker_node/test_node docker_swarm/tests/basic docker_swarm/tests/options docker_swarm/tests/remote-addr-pool docker_swarm_service"
).split()
# One that cannot leave a swarm clears /var/lib/docker of this machine. It gets another end.
ANSIBLE_CLEANUP = [{"docker_swarm": {"state": "absent", "force": True}}]
# What these roles do is to install Docker and Python's packages, which are there.
ANSIBLE_SETUP = "setup_docker setup_docker_sdk_for_python setup_docker_python_deps setup_openssl".split()


def client(socket, *words):
    return subprocess.run(["docker", "-H", f"unix://{socket}", *words], capture_output=True, text=True, check=False)


def prepare(socket):
    """Gives a node the images that tests run."""
    with tempfile.NamedTemporaryFile(suffix=".tar") as archive:
        images.pack(archive.name, IMAGES)
        loaded = client(socket, "load", "-q", "-i", archive.name)
        if loaded.returncode:
            sys.exit(f"failed to load images: {loaded.stderr}")


def pytest(log, env, archive, files, flags=()):
    """Runs tests of an archive and yields file, word and name of each.

    What fails is tried a second time: Docker Engine 20.10 now and then loses what a command in a container has printed. The log has both.
    """
    directory = next(SUITES.glob(f"{archive}-*/tests")).parent

    def run(tests):
        with tempfile.NamedTemporaryFile(suffix=".xml") as report:
            command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--timeout={TEST_SECONDS}", *flags]
            # pytest's own tracebacks now and then crash Python 3.11.
            command += ["--tb=native", f"--junitxml={report.name}", *tests]
            subprocess.run(command, cwd=directory, env=env, stdout=log, stderr=log, check=False)
            for case in xml.etree.ElementTree.parse(report.name).iter("testcase"):
                ends = {child.tag for child in case}
                word = "failed" if ends & {"failure", "error"} else "skipped" if "skipped" in ends else "ok"
                yield (case.get("classname"), case.get("name")), word

    def identifier(place, name):
        parts = place.split(".")
        files = (pathlib.Path(*parts[:count]).with_suffix(".py") for count in range(1, len(parts) + 1))
        file = next(file for file in files if (directory / file).is_file())
        return "::".join([str(file), *parts[len(file.parts) :], name])

    words = dict(run(files))
    failed = [identifier(*test) for test, word in words.items() if word == "failed"]
    if failed:
        words.update(run(failed))
    for (place, name), word in words.items():
        yield pathlib.Path(place.replace(".", "/")), word, name


def docker_py(log, env, about):
    files = [f"tests/integration/{kind}_{name}_test.py" for name in about for kind in ("api", "models")]
    files = [file for file in files if next(SUITES.glob(f"docker-*/{file}"), None)]
    # The newest versions of API and library that the tests know.
    for path, word, name in pytest(log, env | {"DOCKER_TEST_API_VERSION": "1.41"}, "docker", files):
        yield path.parent.name, word, name


def aiodocker(log, env, about):
    files = [f"tests/test_{name}.py" for name in about]
    with tempfile.TemporaryDirectory() as directory:
        stand_in = pathlib.Path(directory, "docker")
        stand_in.write_text(DOCKER)
        stand_in.chmod(0o755)
        env = env | {"PATH": f"{directory}:{env['PATH']}"}
        # A connection that a test leaves open fails whichever test runs when it is found.
        flags = ["--override-ini=addopts=", "-Wignore::ResourceWarning", "-Wignore::pytest.PytestUnraisableExceptionWarning"]
        # These remove the image of all later tests, to pull it from a public registry.
        left_out = ["test_run_container_with_missing_image", "test_run_failing_start_container"]
        # These hang or race without Python, which the image lacks.
        left_out += ["test_attach_nontty", "test_port"]
        flags += ["-k", " and ".join(f"not {name}" for name in left_out)]
        for path, word, name in pytest(log, env, "aiodocker", files, flags):
            yield path.name, word, name


def ansible(log, env):
    base = next(SUITES.glob("ansible-*"))
    targets = base / "ansible_collections/community/docker/tests/integration/targets"
    # Roles find the modules of the collection in which the playbook is.
    with tempfile.TemporaryDirectory(dir=targets.parent) as directory:
        roles = pathlib.Path(directory, "targets")
        for role in ANSIBLE_SETUP:
            os.makedirs(roles / role / "tasks")
            (roles / role / "tasks/main.yml").write_text("[]\n")
        shutil.copytree(targets / "docker_swarm", roles / "docker_swarm")
        (roles / "docker_swarm/tasks/cleanup.yml").write_text(json.dumps(ANSIBLE_CLEANUP))
        known = {
            "ansible_connection": "local",
            "ansible_python_interpreter": sys.executable,
            "docker_api_version": "1.41",
            "docker_cli_version": "20.10.24",
            "docker_py_version": "7.1.0",
            "cryptography_version": "40.0.0",
        }
        plays = []
        for target in ANSIBLE:
            role, _, file = target.partition("/")
            include = {"name": role} | ({"tasks_from": f"{file}.yml"} if file else {})
            # A failure is a line like any other, and the tests behind it count, too.
            plays.append(
                {
                    "hosts": "localhost",
                    "gather_facts": False,
                    "collections": ["community.docker"],
                    "ignore_errors": True,
                    "vars_files": [str(targets / "setup_docker/vars/main.yml")],
                    "tasks": [{"include_role": include}],
                }
            )
        playbook = pathlib.Path(directory, "play.yml")
        playbook.write_text(json.dumps(plays))
        env = env | {
            "PATH": f"{pathlib.Path(sys.executable).parent}:{env['PATH']}",
            "ANSIBLE_ROLES_PATH": f"{roles}:{targets}",
            "ANSIBLE_COLLECTIONS_PATH": str(base),
            "ANSIBLE_CALLBACK_PLUGINS": str(pathlib.Path(__file__).parent / "callbacks"),
            "ANSIBLE_STDOUT_CALLBACK": "ansible_lines",
            "ANSIBLE_LOCALHOST_WARNING": "False",
            "ANSIBLE_HOME": directory,
            "ANSIBLE_PIPELINING": "True",
            "ANSIBLE_REMOTE_TEMP": f"{directory}/tmp",
        }
        command = ["ansible-playbook", "-i", "localhost,", "-e", json.dumps(known), str(playbook)]
        playing = subprocess.Popen(command, cwd=directory, env=env, stdout=subprocess.PIPE, stderr=log, text=True)
        for line in playing.stdout:
            print(line, end="", file=log, flush=True)
            if line.startswith("TEST\t"):
                yield line.rstrip("\n").split("\t")[1:]
        playing.wait()


SUITE = {
    "docker-py-tests": partial(docker_py, about="swarm nodes service services secret config".split()),
    "docker-py-standalone": partial(docker_py, about="container containers exec healthcheck network networks volume volumes image images".split()),
    "aiodocker-tests": partial(aiodocker, about=AIODOCKER),
    "aiodocker-standalone": partial(aiodocker, about="containers events execs integration networks system volumes".split()),
    "ansible-tests": ansible,
}


def main(name, socket):
    # Scripts before this one may have made a swarm.
    client(socket, "swarm", "leave", "--force")
    prepare(socket)
    # The directory of the cluster is called as who is asked.
    peer = pathlib.Path(socket).parts[-3]
    os.makedirs(SUITES / "log", exist_ok=True)
    with open(SUITES / f"log/{name}-{peer}.txt", "w", encoding="utf-8") as log:
        relay = Relay(socket, open(SUITES / f"log/{name}-{peer}-calls.txt", "w", encoding="utf-8"))
        env = os.environ | {"DOCKER_HOST": relay.url}
        if name.endswith("standalone"):
            env |= {"PYTEST_PLUGINS": "in_swarm", "PYTHONPATH": str(pathlib.Path(__file__).parent)}
        groups = {}
        for group, word, test in SUITE[name](log, env):
            groups.setdefault(group, []).append(f"{word} {test}")
    client(socket, "swarm", "leave", "--force")
    for group, lines in groups.items():
        print("##", group)
        print("\n".join(lines))
    lines = [line for lines in groups.values() for line in lines]
    if not any(line.startswith("ok") for line in lines):
        sys.exit(f"{name}: no test passed; see {SUITES / 'log'}")
    words = {word: sum(line.startswith(word) for line in lines) for word in ("ok", "failed", "skipped")}
    told = f"{peer}: {name}: {len(lines)} tests, {words}, {len(relay.calls)} requests about the cluster\n"
    with open(SUITES / "log/summary.txt", "a", encoding="utf-8") as summary:
        summary.write(told)


if __name__ == "__main__":
    main(*sys.argv[1:])

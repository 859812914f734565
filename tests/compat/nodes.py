"""The two nodes of a cluster, as a program sees them that uses Docker's client. SHOAL_COMPAT_SOCKETS has their sockets."""

import json
import os
import subprocess
import sys
import time

PATIENCE = int(os.environ.get("SHOAL_PATIENCE", "1"))
WAIT_SECONDS = 90 * PATIENCE


def wait(what, condition):
    """Waits for a condition; there is nothing to compare if it never holds."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"not so after {WAIT_SECONDS} s: {what}")
        time.sleep(0.2 if PATIENCE == 1 else PATIENCE)  # each look takes an emulated processor seconds


class Nodes:
    def __init__(self):
        self.sockets = os.environ["SHOAL_COMPAT_SOCKETS"].split()
        self.containers, self.hostnames = {}, {}

    def run(self, *words, socket=None, given=None):
        command = ["docker", "-H", f"unix://{socket or self.sockets[0]}", *words]
        return subprocess.run(command, capture_output=True, check=False, input=given)

    def must(self, *words, socket=None, given=None):
        """Returns the lines that a command prints."""
        done = self.run(*words, socket=socket, given=given)
        if done.returncode:
            sys.exit(f"docker {' '.join(words)}: {done.stderr.decode()}")
        return done.stdout.decode().splitlines()

    def objects(self, kind, *names):
        """Returns those objects that exist."""
        return json.loads(self.run("inspect", "--type", kind, *names).stdout or "[]") if names else []

    def all(self, kind):
        return self.objects(kind, *self.must(kind, "ls", "-q"))

    def tasks(self, service):
        """Returns the running tasks of a service."""
        found = self.objects("task", *self.must("service", "ps", "-q", "--no-trunc", "--filter", "desired-state=running", service))
        return [task for task in found if task["Status"]["State"] == "running"]

    def load(self, archive):
        for socket in self.sockets:
            self.must("load", "-q", socket=socket, given=archive)

    def serve(self, name, *words):
        """Creates a service of an image that the nodes have. Its tasks end at once when they shall."""
        self.must("service", "create", "-d", "-q", "--no-resolve-image", "--stop-grace-period=0s", "--name", name, *words)

    def wait_running(self):
        def are_running():
            counts = [line.split()[0].split("/") for line in self.must("service", "ls", "--format", "{{.Replicas}}")]
            return all(running == wanted for running, wanted in counts)

        wait("all tasks run", are_running)

    def execute(self, service, *words):
        """Runs a program in a container: that of a service's only task, or the one of that name. Returns all that it prints."""
        if service not in self.containers:
            wanted = ["ps", "-q", "--filter", f"label=com.docker.swarm.service.name={service}"]
            found = [(socket, line) for socket in self.sockets for line in self.must(*wanted, socket=socket)]
            self.containers[service] = found[0] if found else (None, service)
        socket, container = self.containers[service]
        done = self.run("exec", container, *words, socket=socket)
        return (done.stdout + done.stderr).decode()

    def hostname(self, container):
        """Returns the host name that a container has for itself."""
        if container not in self.hostnames:
            said = [self.run("exec", container, "hostname", socket=socket) for socket in self.sockets]
            self.hostnames[container] = next((done.stdout.decode().strip() for done in said if not done.returncode), "")
        return self.hostnames[container]

    def remove_services(self) -> bool:
        """Tries to remove all services, and returns whether that succeeded. In an emulator, Swarm's writes can time out."""
        names = self.must("service", "ls", "--format", "{{.Name}}")
        return not names or not self.run("service", "rm", *names).returncode

    def clear(self, image):
        """Removes all services and networks, and an image."""
        wait("all services are removed", self.remove_services)
        # Swarm may have left a container of an earlier script behind.
        of_image = ["ps", "-aq", "--filter", f"ancestor={image}"]
        wait("no task has a container", lambda: not any(self.must(*of_image, socket=socket) for socket in self.sockets))
        networks = self.must("network", "ls", "--filter=driver=overlay", "--format", "{{.Name}}")
        for name in set(networks) - {"ingress"}:
            wait(f"the network {name} is not in use", lambda name=name: not self.run("network", "rm", name).returncode)
        for socket in self.sockets:
            self.must("image", "rm", image, socket=socket)

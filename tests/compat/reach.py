"""Asks who reaches whom, and prints a row for each pair: reach.py reach. SHOAL_COMPAT_SOCKETS has the nodes' sockets.

Each service has a task on both nodes, which tells its name and node to all that ask. Those on the first node ask.
"""

import pathlib
import tempfile
from concurrent.futures import ThreadPoolExecutor

import images
from nodes import PATIENCE, Nodes

# Serves its name and node. The first process of a container needs a handler to end at once.
SERVE = "mkdir -p /www; echo $NAME on $NODE >/www/index.html; httpd -h /www -p ${PORT:-80}; trap 'exit 0' TERM; while :; do sleep 60 & wait $!; done"
NETWORKS = {"lan": [], "far": [], "inner": ["--internal"]}
SERVICES = {
    "lan": "--network lan --publish published=8080,target=80",
    "far": "--network far",
    "inner": "--network inner",
    "both": "--network lan --network inner",
    "none": "",
    "open": "--publish mode=host,published=8081,target=80",
    "host": "--network host --env PORT=7000",
}
# The network in which others ask for a service's tasks.
ASKED_IN = {"lan": "lan", "far": "far", "inner": "inner", "both": "inner"}
PUBLISHED = {"port of lan": 8080, "port of open": 8081}
# Asks many addresses at once. A slow machine answers late, so a refused request waits that long. Debian's busybox crashes with
# the timeout of its wget.
ASK = 'for at; do (echo "$at $(timeout SECONDS wget -q -O - "http://$at/" || echo no answer)") & done; wait'
ANSWER_SECONDS = 10 * PATIENCE


class Places:
    """The addresses that may be reached, by what is there."""

    def __init__(self, nodes):
        self.nodes, self.addresses = nodes, {}
        machines = {node["ID"]: node for node in nodes.all("node")}
        networks = {network["Id"]: network["Name"] for network in nodes.all("network")}
        for service in nodes.all("service"):
            name = service["Spec"]["Name"]
            for task in nodes.tasks(name):
                node = machines[task["NodeID"]]
                hostname = node["Description"]["Hostname"]
                # Without a network, an address means something on its own node alone.
                if name in ASKED_IN or name == "host" or hostname == "n1":
                    self.addresses[f"{name} on {hostname}"] = self.own(name, task, node)
            for at in service["Endpoint"].get("VirtualIPs") or []:
                if networks.get(at["NetworkID"]) == ASKED_IN.get(name, "none"):
                    self.addresses[f"{name} by its virtual address"] = at["Addr"].split("/")[0]
        for node in machines.values():
            for what, port in PUBLISHED.items():
                self.addresses[f"{what} on {node['Description']['Hostname']}"] = f"{node['Status']['Addr']}:{port}"

    def own(self, name, task, node):
        """Returns the address of a task: in the network in which it is asked for, or the one that it knows itself."""
        for place in task.get("NetworksAttachments") or []:
            if place["Network"]["Spec"]["Name"] == ASKED_IN.get(name):
                return place["Addresses"][0].split("/")[0]
        if name == "host":
            return f"{node['Status']['Addr']}:7000"
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        said = [self.nodes.run("exec", container, "hostname", "-i", socket=socket) for socket in self.nodes.sockets]
        return next(done.stdout.decode().split()[0] for done in said if not done.returncode)

    def ask(self, asker):
        """Has a service's container ask all places, and returns what it prints."""
        ask = ASK.replace("SECONDS", str(ANSWER_SECONDS))
        return self.nodes.execute(asker, "sh", "-c", ask, "sh", *self.addresses.values())

    def tell(self, asker, said):
        """Prints what a service's container got from each place."""
        answers = dict(line.split(" ", 1) for line in said.splitlines() if " " in line)
        for what, address in sorted(self.addresses.items()):
            print(f"## {asker} {what}")
            answer = answers.get(address, "nothing")
            is_balanced = "virtual address" in what or what.startswith("port of lan")
            print(answer.split(" on ")[0] if is_balanced else answer, flush=True)  # any of the tasks may answer


def main():
    nodes = Nodes()
    with tempfile.TemporaryDirectory() as directory:
        archive = pathlib.Path(directory, "image.tar")
        images.pack(archive, ["reach"])
        nodes.load(archive.read_bytes())
    for name, flags in NETWORKS.items():
        nodes.must("network", "create", "-d", "overlay", *flags, name)
    for name, flags in SERVICES.items():
        place = ["--mode=global", "--env", f"NAME={name}", "--env", "NODE={{.Node.Hostname}}"]
        nodes.serve(name, *place, *flags.split(), "reach", "sh", "-c", SERVE)
        nodes.wait_running()  # an emulated engine that starts all containers together takes minutes for each
    places = Places(nodes)
    # Each waits for places that do not answer.
    with ThreadPoolExecutor(len(SERVICES)) as askers:
        for name, said in zip(SERVICES, askers.map(places.ask, SERVICES)):
            places.tell(name, said)
    nodes.clear("reach")


if __name__ == "__main__":
    main()

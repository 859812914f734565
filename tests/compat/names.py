"""Looks up names in containers and prints what each leads to: names.py names. SHOAL_COMPAT_SOCKETS has the nodes' sockets.

Addresses are told by their owners, because each cluster gives others. What is in braces stands for a text that differs, too: a task's
container, an ID, or an address to look up in reverse. The DNS server of all containers knows the names below corp.example alone.
"""

import ipaddress
import pathlib
import re
import subprocess
import tempfile

import images
from nodes import Nodes, wait

STRANGER = "192.0.2.66"
HOST = "192.0.2.5"

# Services with their flags, in the order in which they are made. Those that ask are on the first node, on which their containers can be entered.
NETWORKS = {"lan": ["--attachable"], "far": [], "inner": ["--internal"]}
SERVICES = {
    "db": "--network name=lan,alias=data --replicas 2 --replicas-max-per-node 1 --hostname db-{{.Task.Slot}}",
    "Shop": "--network lan",
    "a_b": "--network lan",
    "rr": "--network lan --endpoint-mode dnsrr --replicas 2",
    "none": "--network lan --replicas 0",
    "both": "--network lan --network far",
    "lone": "--network far",
    "hidden": "--network inner",
    "plain": "",
}
ASKERS = {
    "one": f"--network lan --host host.docker.internal:{HOST}",
    "two": "--network lan --network far",
    "shut": "--network inner",
    "search": "--network lan --dns-search corp.example",
    "dots": "--network lan --dns-search corp.example --dns-option ndots:2",
    "out": "",
}
# Two applications of one file, which share a network of a proxy.
STACK = """
version: "3.8"
services:
  db: {image: "lookup", networks: [default, shared]}
  app: {image: "lookup", networks: [default, shared], dns: "DNS", deploy: {placement: {constraints: [node.hostname == n1]}}}
networks: {shared: {external: true}}
"""
STACKS = ["red", "blue"]

# Who asks, how, and for what: with a C library, or in one question for records of a type.
TABLE = """
one musl db
one glibc db
one A db
one AAAA db
one MX db
one TXT db
one SRV db
one SOA db
one HTTPS db
one musl DB
one musl db.
one musl data
one musl tasks.db
one A tasks.db
one musl tasks.data
one musl TASKS.DB
one musl db.lan
one musl tasks.db.lan
one musl data.lan
one musl db.far
one musl lan
one musl {db.1}
one musl {db.1}.lan
one musl {db.2}
one musl db.1
one musl db-1
one musl db-2
one musl {ID of db.1}
one musl {ID of db.2}
one musl {host name of rr.1}
one musl {host name of rr.2}
one musl Shop
one musl shop
one musl a_b
one glibc a_b
one musl rr
one musl tasks.rr
one A rr
one musl none
one glibc none
one A none
one musl tasks.none
one musl both
one musl both.far
one musl tasks.both
one musl lone
one musl lone.far
one musl hidden
one musl plain
one musl one
one musl tasks.one
one musl {host name of one.1}
one glibc {host name of one.1}
one A {host name of one.1}
one musl localhost
one glibc localhost
one A localhost
one musl host.docker.internal
one glibc host.docker.internal
one A host.docker.internal
one musl nosuch
one glibc nosuch
one A nosuch
one musl nosuch.example
one musl host.corp.example
one glibc host.corp.example
one AAAA host.corp.example
one musl n1
one PTR {virtual address of db}
one PTR {address of db.1}
one PTR {address of db.2}
one PTR {address of rr.1}
one PTR {address of one.1}
one PTR {address of lone.1}
two musl db
two musl both
two musl both.lan
two musl both.far
two musl tasks.both
two musl lone
two musl tasks.lone
two musl {host name of two.1}
two glibc {host name of two.1}
two PTR {address of lone.1}
shut musl hidden
shut glibc hidden
shut musl tasks.hidden
shut A hidden
shut AAAA hidden
shut musl db
shut glibc db
shut musl host.corp.example
shut musl localhost
search musl db
search glibc db
search musl host
search glibc host
search musl db.lan
search glibc nosuch.example
dots musl db
dots glibc db
dots glibc tasks.db
out musl db
out glibc db
out musl plain
out musl {host name of out.1}
out musl host.corp.example
red_app musl db
red_app musl tasks.db
red_app musl app
red_app musl red_db
red_app musl blue_db
red_app musl db.shared
red_app musl db.red_default
blue_app musl db
blue_app glibc db
"""
# After db was updated, and after it was scaled to nothing.
UPDATED = """
one musl db
one musl tasks.db
one musl {former db.1}
one musl {db.1}
one musl db-1
one PTR {address of db.1}
"""
EMPTY = """
one musl db
one glibc db
one musl tasks.db
one A db
"""
# A container that belongs to no service, and who asks for it.
STANDALONE = """
solo musl db
solo glibc db
solo musl tasks.db
solo musl data
solo musl {db.2}
solo musl solo
solo musl so
solo musl localhost
solo musl nosuch
solo musl host.corp.example
solo PTR {address of db.2}
one musl solo
one glibc solo
one musl so
one musl {ID of solo}
one musl solo.lan
one PTR {address of solo}
"""


class Names:
    """What exists, with the names and addresses that it has."""

    def __init__(self, nodes):
        self.nodes = nodes
        # What is in braces, and whose an address is.
        self.texts, self.owners = {}, {}

    def look(self):
        self.texts = {name: text for name, text in self.texts.items() if name.startswith("former")}
        self.owners = {STRANGER: "a host of corp.example", HOST: "what --host says"}
        networks = {network["Id"]: network["Name"] for network in self.nodes.all("network")}
        for service in self.nodes.all("service"):
            name = service["Spec"]["Name"]
            for place in service["Endpoint"].get("VirtualIPs") or []:
                self.own(f"virtual address of {name}", place["Addr"], networks.get(place["NetworkID"]))
            for task in self.nodes.tasks(name):
                called = f"{name}.{task['Slot']}"
                self.texts[called] = f"{called}.{task['ID']}"
                self.texts[f"ID of {called}"] = container = task["Status"]["ContainerStatus"]["ContainerID"][:12]
                # Without --hostname, the engine or shoal has chosen one.
                self.texts[f"host name of {called}"] = self.nodes.hostname(container)
                for place in task.get("NetworksAttachments") or []:
                    self.own(f"address of {called}", place["Addresses"][0], place["Network"]["Spec"]["Name"])
        for container in self.nodes.objects("container", "solo"):
            self.texts["ID of solo"] = container["Id"][:12]
            self.own("address of solo", container["NetworkSettings"]["Networks"]["lan"]["IPAddress"], "lan")

    def own(self, owner, address, network):
        address = address.split("/")[0]
        self.owners[address] = f"{owner} in {network}"
        if network == "lan" or owner not in self.texts:
            self.texts[owner] = address

    def answers(self, asker, how, name):
        """Returns the different answers to a question, which is asked several times."""
        name = re.sub(r"{(.*)}", lambda found: self.texts.get(found[1], "missing"), name)
        if name == "missing":
            return [name]
        if how == "PTR":
            name = ipaddress.ip_address(name).reverse_pointer
        words = [how, name] if how in ("musl", "glibc") else ["glibc", f"-{how}", name]
        return sorted({self.meaning(line) for line in self.nodes.execute(asker, *words).splitlines()})

    def meaning(self, answer):
        try:
            address = ipaddress.ip_address(answer)
        except ValueError:
            return answer
        return self.owners.get(answer) or ("loopback" if address.is_loopback else "an address of nobody")

    def tell(self, table, when=""):
        self.look()
        for row in table.strip().splitlines():
            print("##", row + when)
            print(*self.answers(*row.split(" ", 2)), sep="\n", flush=True)

    def wait_for(self, asker, *services):
        """Waits until a container finds all tasks of services, because nodes tell each other of them."""

        def finds(service):
            self.look()
            answers = self.answers(asker, "A", f"tasks.{service}")
            found = {answer.split(" in ")[0] for answer in answers if answer.startswith("address")}
            return found == {f"address of {name}" for name in self.texts if re.fullmatch(rf"{service}\.\d", name)}

        for service in services:
            wait(f"{asker} finds {service}", lambda service=service: finds(service))


def image():
    """Returns an archive of an image with a program that looks up names, once for each C library."""
    source = pathlib.Path(__file__).with_name("lookup.c")
    programs = {}
    with tempfile.TemporaryDirectory() as directory:
        for library, compiler in {"glibc": "cc", "musl": "musl-gcc"}.items():
            program = pathlib.Path(directory, library)
            # The linker warns that a static glibc loads further libraries for names that are not in files or DNS.
            subprocess.run([compiler, "-static", "-O1", "-o", program, source, "-lresolv"], stderr=subprocess.DEVNULL, check=True)
            programs[f"usr/local/bin/{library}"] = program.read_bytes()
        archive = pathlib.Path(directory, "image.tar")
        images.pack(archive, ["lookup"], programs)
        return archive.read_bytes()


def create_networks(nodes: Nodes) -> None:
    """Creates the networks so that `far` has a lower ID than `lan`, as in the recording of Swarm.

    Docker's client sorts a service's networks by their random IDs, and the first becomes `eth0`.
    """
    for network, flags in NETWORKS.items():
        nodes.must("network", "create", "-d", "overlay", *flags, network)

    for _ in range(40):
        far, lan = nodes.objects("network", "far", "lan")
        if far["Id"] < lan["Id"]:
            return
        for network in ("lan", "far"):
            nodes.must("network", "rm", network)
            nodes.must("network", "create", "-d", "overlay", *NETWORKS[network], network)
    raise RuntimeError("the ID of far is never lower than that of lan")


def main():
    nodes = Nodes()
    names = Names(nodes)
    nodes.load(image())
    create_networks(nodes)
    nodes.must("network", "create", "-d", "overlay", "shared")
    port = "--publish=mode=host,published=53,target=53,protocol=udp"
    nodes.serve("dns", port, "--constraint=node.hostname==n2", "lookup", "glibc", "--serve", STRANGER)
    server = nodes.objects("node", "n2")[0]["Status"]["Addr"]
    for name, flags in SERVICES.items():
        nodes.serve(name, *flags.split(), "lookup")
    for name, flags in ASKERS.items():
        nodes.serve(name, *flags.split(), f"--dns={server}", "--constraint=node.hostname==n1", "lookup")
    for stack in STACKS:
        nodes.must("stack", "deploy", "--resolve-image=never", "-c", "-", stack, given=STACK.replace("DNS", server).encode())
    nodes.wait_running()

    names.wait_for("one", "db", "Shop", "a_b", "rr", "both")
    names.wait_for("two", "both", "lone")
    names.wait_for("shut", "hidden")
    names.wait_for("search", "db")
    names.wait_for("dots", "db")
    for stack in STACKS:
        names.wait_for(f"{stack}_app", "red_db", "blue_db")
    names.tell(TABLE)

    # Without Docker Engine there is no such container.
    nodes.run("run", "-d", "--name=solo", "--network=lan", "--network-alias=so", f"--dns={server}", "lookup")
    names.tell(STANDALONE)
    nodes.run("rm", "-f", "solo")

    names.texts["former db.1"] = names.texts["db.1"]
    nodes.must("service", "update", "-q", "--force", "--update-monitor=1s", "db")
    names.wait_for("one", "db")
    names.tell(UPDATED, " after an update")

    nodes.must("service", "scale", "-d", "db=0")
    wait("db has no tasks", lambda: not nodes.tasks("db"))
    names.wait_for("one", "db")
    names.tell(EMPTY, " without tasks")
    nodes.clear("lookup")


if __name__ == "__main__":
    main()

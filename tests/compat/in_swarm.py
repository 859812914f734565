"""A plugin of pytest that has each test begin in a swarm: without an engine, a node runs containers only there.

Some tests leave the swarm before they remove their containers and networks. Those are removed here.
"""

import contextlib

import docker


def pytest_runtest_setup():
    with contextlib.closing(docker.APIClient(version="1.41", **docker.utils.kwargs_from_env())) as client:
        if client.info()["Swarm"]["LocalNodeState"] == "active":
            return
        client.init_swarm(advertise_addr="127.0.0.1")
        for container in client.containers(all=True):
            client.remove_container(container, v=True, force=True)
        client.prune_networks()

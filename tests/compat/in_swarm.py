"""A plugin of pytest that has each test begin in a swarm: without an engine, a node runs containers only there, and some tests leave it."""

import contextlib

import docker


def pytest_runtest_setup():
    with contextlib.closing(docker.APIClient(version="1.41", **docker.utils.kwargs_from_env())) as client:
        if client.info()["Swarm"]["LocalNodeState"] != "active":
            client.init_swarm(advertise_addr="127.0.0.1")

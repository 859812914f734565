"""Rewrites the output of `shoal stack config` and `docker compose config` in one notation, without changing a meaning.

shoal prints in the layout of `docker stack config`, which leaves out defaults that Compose spells out.
"""

import json
import os
import re
from collections.abc import Iterable
from pathlib import Path

# Compose has resolved these, or they are no part of a deployment.
DROPPED = {"env_file", "label_file", "develop"}
# In these mappings an empty value differs from a missing one.
VERBATIM = {"environment", "labels", "args", "sysctls", "options", "driver_opts", "ulimits"}
KEEPS_ZERO = {"command", "entrypoint", "init", "replicas", "scale", "parallelism", "required", "stop_grace_period"}
SIZE = re.compile(r"([\d.]+) ?([kmgt]?)i?b?", re.IGNORECASE)


def flatten(project: dict, name: str, directory: Path) -> dict[str, str]:
    """Returns a project as a mapping from the path of each key to its value as text."""
    services = {key: service_of(service, directory) for key, service in project["services"].items()}
    tree = {"services": services}
    for section in ["networks", "volumes", "secrets", "configs"]:
        defined = project.get(section) or {}
        # Compose prints only what is in use.
        used = {key for service in services.values() for key in keys_in_use(service, section)}
        tree[section] = {key: {"name": f"{name}_{key}"} | (defined.get(key) or {}) for key in used}
    return {"name": project.get("name", name)} | dict(leaves([], tree))


def keys_in_use(service: dict, section: str) -> Iterable[str]:
    if section == "networks":
        return service["networks"]
    return [use["source"] for use in service[section].values() if use.get("source") and use.get("type") != "bind"]


def service_of(printed: dict, directory: Path) -> dict:
    service = {key: value for key, value in printed.items() if key not in DROPPED}
    networks = service.get("networks") or ({} if service.get("network_mode") else {"default": None})
    service["networks"] = {key: {"attached": True} | (value or {}) for key, value in networks.items()}
    service["depends_on"] = dependencies(service)
    service["volumes"] = {os.path.normpath(mount.pop("target")): mount for mount in service.get("volumes", [])}
    for section, parent in [("secrets", "/run/secrets"), ("configs", "/")]:
        service[section] = {
            os.path.join(parent, use.pop("target", use["source"])): use for use in service.get(section, [])
        }
        for use in service[section].values():
            if isinstance(use.get("mode"), str):
                use["mode"] = int(use["mode"], 8)
    service["ports"] = sorted({port_of(port) for port in service.get("ports", [])})
    service["extra_hosts"] = sorted({host.replace("=", ":") for host in service.get("extra_hosts", [])})
    for key in ["shm_size", "memswap_limit"]:
        if size := SIZE.fullmatch(str(service.get(key))):
            service[key] = int(float(size[1]) * 1024 ** " kmgt".index(size[2].lower()))
    if str(service.get("mem_limit")) == "-1":
        del service["mem_limit"]
    if (build := service.get("build")) is not None:
        build["context"] = os.path.normpath(os.path.join(directory, build.get("context", ".")))
        build["args"] = {name: value for name, value in build.get("args", {}).items() if value is not None}
        build.setdefault("dockerfile", "Dockerfile")
    return service


def dependencies(service: dict) -> dict:
    """Returns `depends_on` in the long syntax, with the entries that other keys imply."""
    started = {"condition": "service_started", "required": True}
    written = service.get("depends_on", {})
    implied = [link.split(":")[0] for link in service.get("links", [])]
    if service.get("network_mode", "").startswith("service:"):
        implied.append(service["network_mode"].removeprefix("service:"))
    long = written if isinstance(written, dict) else dict.fromkeys(written, started)
    return dict.fromkeys(implied, started | {"restart": True}) | long


def port_of(port: dict) -> str:
    address = "" if port.get("host_ip") in {None, "0.0.0.0", "::"} else port["host_ip"]
    return f"{address}:{port.get('published', '')}:{port['target']}/{port.get('protocol', 'tcp')} {port.get('mode', 'ingress')}"


def leaves(path: list[str], value: object) -> Iterable[tuple[str, str]]:
    is_verbatim = VERBATIM.intersection(path[2:])
    if isinstance(value, dict):
        for key, item in value.items():
            if is_verbatim or not key.startswith("x-"):
                yield from leaves([*path, key], item)
    elif is_verbatim:
        yield ".".join(path), json.dumps(value)
    elif value not in (None, False, "", "0s", []) or (path[-1] in KEEPS_ZERO and value is not None):
        value = float(value) if path[-1] == "cpus" else value
        yield ".".join(path), json.dumps(value, sort_keys=True) if isinstance(value, list) else str(value)

"""Docker Compose with a web application and its database: compose.py NAME SOCKET. Prints each answer, to be compared."""

import os
import pathlib
import subprocess
import sys
import tempfile

import images

HERE = pathlib.Path(__file__).parent
COMPOSE = HERE.parents[1] / "target/compat-client/usr/bin/docker-compose"
ENV = os.environ | {"DOCKER_HOST": f"unix://{sys.argv[-1]}"}
ROWS = ["sh", "-c", "wget -qO- $DATABASE/rows"]
STEPS = [
    ["up", "--detach", "--wait"],
    ["ps", "--format", "{{.Service}} {{.State}} {{.Health}}"],
    ["exec", "-T", "db", "sh", "-c", "echo row >>/data/rows"],
    ["run", "--rm", "-T", "web", *ROWS],
    ["run", "--rm", "-T", "web", "sh", "-c", "exit 3"],
    ["logs", "web"],
    ["down"],
    ["up", "--wait"],
    ["exec", "-T", "web", *ROWS],
    ["down", "--volumes"],
    ["ps", "--all", "--quiet"],
]

with tempfile.NamedTemporaryFile(suffix=".tar") as archive:
    images.pack(archive.name, ["shop-db", "shop-web"])
    subprocess.run(["docker", "load", "-q", "-i", archive.name], env=ENV, capture_output=True, check=True)
for words in STEPS:
    command = [COMPOSE, "--progress", "quiet", "-p", "shop", "-f", HERE / "files/compose.yml", *words]
    done = subprocess.run(command, env=ENV, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, check=False)
    print("##", *words)
    print(f"{done.stdout}exit {done.returncode}")
    # Two peers that fail alike would be equal.
    if done.returncode != (3 if words[-1] == "exit 3" else 0):
        sys.exit(f"docker compose {' '.join(words)}: {done.stderr}")

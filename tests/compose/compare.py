"""Compares `shoal stack config` with `docker compose config`, key by key, and lists each difference with its reason.

It reads the files in tests/stacks, an example of each known difference, and generated projects. Neither command needs a
daemon. It fails for a difference that `differences.py` does not explain, and for a known one that is gone.
"""

import argparse
import collections
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

import yaml
from canonical import flatten
from differences import KNOWN
from generate import Generator

STACKS = Path(__file__).resolve().parents[1] / "stacks"
ENVIRONMENT = {"HOME": "/nonexistent", "OWN": "own", "EMPTY": ""}
ABSENT = "absent"


class Loader(yaml.SafeLoader):
    """Reads a lone `=` as a text, as YAML 1.2 does."""


Loader.add_constructor("tag:yaml.org,2002:value", Loader.construct_yaml_str)


def compare(shoal: Path, compose: Path, directory: Path, file: str | None = None) -> tuple[int, list[tuple]]:
    """Returns the number of keys in a project, and its differences as key, our value, theirs, and the known kind."""

    def run(*command: str | Path) -> subprocess.CompletedProcess:
        return subprocess.run(
            command, cwd=directory, env=ENVIRONMENT, capture_output=True, text=True, timeout=60, check=False
        )

    ours = run(shoal, "stack", "config", *(["-c", file] if file else []))
    theirs = run(compose, *(["-f", file] if file else []), "config", "--format", "json")
    if ours.returncode or theirs.returncode:
        sides = [{"refusal": done.stderr.strip()[-300:]} if done.returncode else {} for done in (ours, theirs)]
    else:
        # Compose escapes each $ in its output.
        projects = [yaml.load(ours.stdout, Loader), json.loads(theirs.stdout.replace("$$", "$"))]
        sides = [flatten(project, projects[1]["name"], directory) for project in projects]
    keys = sorted(sides[0] | sides[1])
    rows = [(key, sides[0].get(key, ABSENT), sides[1].get(key, ABSENT)) for key in keys]
    rows = [row for row in rows if row[1] != row[2]]
    return len(keys), [(*row, next((kind for kind in KNOWN if kind.explains(*row)), None)) for row in rows]


def projects(scratch: Path, seeds: range) -> Iterable[tuple[str, Path, str | None]]:
    """Yields the name, directory and file of each project. Without a file, both commands have to find it."""
    for file in sorted(STACKS.rglob("*.yml")):
        if file.parent.name != "files":
            yield file.name, file.parent, file.name
    written = {f"seed-{seed}": Generator(seed).project() for seed in seeds}
    for index, kind in enumerate(KNOWN):
        documents = [f"services:\n  app:\n    image: app\n    {keys}\n" for keys in kind.example.split("---")]
        written[f"example-{index}"] = {"compose.yaml": "---\n".join(documents)}
    for name, files in written.items():
        for path, text in files.items():
            (scratch / name / path).parent.mkdir(parents=True, exist_ok=True)
            (scratch / name / path).write_bytes(text.encode())
        yield name, scratch / name, None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shoal", type=Path, help="path of shoal")
    parser.add_argument("compose", type=Path, help="path of docker-compose")
    parser.add_argument("--seed", type=int, default=1, help="seed of the first generated project")
    parser.add_argument("--count", type=int, default=300, help="number of generated projects")
    args = parser.parse_args()
    scratch = Path(tempfile.mkdtemp(prefix="shoal-compose-")).resolve()
    found = collections.defaultdict(list)
    counts = []
    for name, directory, file in projects(scratch, range(args.seed, args.seed + args.count)):
        count, rows = compare(args.shoal.absolute(), args.compose.absolute(), directory, file)
        counts.append(count)
        for key, ours, theirs, kind in rows:
            found[kind].append(f"  {name}: {key}: shoal {ours!r}, Compose {theirs!r}")
    for kind in KNOWN:
        print(kind.reason, *found[kind] or ["  NO LONGER SEEN"], sep="\n")
    print(
        f"{len(counts)} projects, {sum(counts)} keys, {len(found[None])} unexplained differences",
        *found[None],
        sep="\n",
    )
    if found[None] or not all(found[kind] for kind in KNOWN):
        sys.exit(f"the generated projects are in {scratch}")
    shutil.rmtree(scratch)


if __name__ == "__main__":
    main()

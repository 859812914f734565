"""Reads a page of the manual as a test.

page.py script PAGE prints a shell script. It has 'check COMMAND OUTPUT' for each command of a console block, and NAME
for each comment '<!-- test: NAME -->'. page.py compare OUTPUT fails unless its standard input fits that output.
"""

import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

# What differs from run to run. Everything else has to be as printed, apart from the width of columns.
VARYING = {
    "TIME": r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(\.\d+)?( [+-]\d{4})?( [A-Z]{3,4}\b)?",
    "ID": r"\b([0-9a-z]{25}|[0-9a-f]{8,64})\b|^[0-9a-z]{12}(?= )",
    "SIZE": r"\b[\d.]+ ?[kMG]?B\b",
    "DURATION": r"\b(\d+m)?[\d.]+ ?(ms|s|m)\b",
    "VERSION": r"(?<=shoal )\d+\.\d+\.\d+(-dev)?",
    "ARCHITECTURE": r"x86_64|aarch64",
    "NODE": r"\bn[1-4]\b",
    "SLOT": r"(?<=_web\.)\d",
    "COUNT": r"^\d+(?= Guest book)",
    "ISSUER": r"Let's Encrypt|Pebble Intermediate CA \w+",
}


def script(page: str) -> Iterator[str]:
    for hook, block in re.findall(r"^<!-- test: (\w+) -->$|^```console\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        if hook:
            yield hook
        before, *commands = re.split(r"^\$ ", block, flags=re.MULTILINE)
        if before:
            sys.exit(f"a console block has to start with '$ ', but starts with:\n{before}")
        for command in commands:
            yield shlex.join(["check", *command.split("\n", 1)])


def fits(printed: str, actual: str) -> bool:
    pattern = "".join(r"(.*\n)*" if line == "...\n" else re.escape(line) for line in normalize(printed))
    return re.fullmatch(pattern, "".join(normalize(actual))) is not None


def normalize(output: str) -> Iterator[str]:
    for line in output.splitlines():
        line = " ".join(line.split())
        for name, pattern in VARYING.items():
            line = re.sub(pattern, f"<{name}>", line)
        yield line + "\n"


match sys.argv[1:]:
    case ["script", path]:
        print("\n".join(script(Path(path).read_text())))
    case ["compare", printed]:
        sys.exit(0 if fits(printed, sys.stdin.read()) else 1)
    case _:
        sys.exit(__doc__)

"""Reads the code blocks of a page of the manual, and compares output with them.

page.py block PAGE WORDS READ   prints the first block that starts with WORDS and whose number is not in READ
page.py compare PRINTED         fails unless the standard input fits; further arguments are patterns that vary
"""

import re
import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

# What differs from run to run. Everything else has to be as printed, apart from the width of columns.
VARYING = {
    "TIME": r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(\.\d+)?Z?( [+-]\d{4})?( [A-Z]{3,4}\b)?",
    "ID": r"\b([0-9a-z]{25}|[0-9a-f]{8,64})\b|^[0-9a-z]{12}(?= )",
    "SIZE": r"\b[\d.]+ ?([kMG]?B|KiB)\b",
    "DURATION": r"\b(\d+m)?[\d.]+ ?(ms|s|m)\b",
    "AGE": r"(\d+|[Ll]ess than a|[Aa]bout an?) (second|minute|hour)s?",
    "VERSION": r"(?<=[ _])0\.\d+\.\d+(-dev)?\b",
    "ARCHITECTURE": r"x86_64|aarch64",
    "NODE": r"\bn[1-9]\b",
    "SLOT": r"(?<=web\.)\d",
    "COUNT": r"^\d+(?= Guest book)",
    "ISSUER": r"Let's Encrypt|Pebble Intermediate CA \w+",
}


@dataclass
class Command:
    prompt: str
    line: str
    output: str = ""


def parse_commands(language: str, text: str) -> list[Command]:
    """Splits a block into commands. In a console block, the lines without a prompt are output."""
    commands: list[Command] = []
    if language not in ("console", "sh"):
        return commands

    for line in re.split(r"(?<!\\)\n", text.rstrip("\n")):
        typed = re.fullmatch(r"(\$|\w*#) (.*)", line, re.DOTALL)
        if language == "sh":
            commands.append(Command("", line))
        elif typed:
            commands.append(Command(typed[1], typed[2]))
        else:
            commands[-1].output += line + "\n"
    return commands


def find_block(page: str, words: str, read: list[str]) -> tuple[int, str, list[Command]]:
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    for number, (language, text) in enumerate(blocks):
        commands = parse_commands(language, text)
        if str(number) not in read and (commands[0].line if commands else text).startswith(words):
            return number, text, commands
    sys.exit(f"no unread block starts with '{words}'")


def assignments(number: int, text: str, commands: list[Command]) -> Iterator[str]:
    yield f"block_number={number}"
    yield f"block_text={shlex.quote(text)}"
    yield f"block_prompts=({shlex.join(command.prompt for command in commands)})"
    yield f"block_commands=({shlex.join(command.line for command in commands)})"
    yield f"block_outputs=({shlex.join(command.output for command in commands)})"


def fits(printed: str, actual: str, varying: list[str]) -> bool:
    """Compares two outputs. In the printed one, '...' stands for any lines, and '…' for any text within a line."""
    pattern = ""
    for line in normalize(printed, varying):
        pattern += r"(.*\n)*" if line == "...\n" else re.escape(line).replace("…", ".*")
    return re.fullmatch(pattern, "".join(normalize(actual, varying))) is not None


def normalize(output: str, varying: list[str]) -> Iterator[str]:
    for line in output.splitlines():
        line = " ".join(line.split())
        for pattern in varying:
            line = re.sub(pattern, "", line)
        for name, pattern in VARYING.items():
            line = re.sub(pattern, f"<{name}>", line)
        yield " ".join(line.split()) + "\n"


match sys.argv[1:]:
    case ["block", path, words, read]:
        print("\n".join(assignments(*find_block(Path(path).read_text(), words, read.split()))))
    case ["compare", printed, *patterns]:
        sys.exit(0 if fits(printed, sys.stdin.read(), [pattern for pattern in patterns if pattern]) else 1)
    case _:
        sys.exit(__doc__)

"""Where `shoal stack config` differs from `docker compose config` on purpose. Any other difference fails the test."""

import re
from typing import NamedTuple


class Difference(NamedTuple):
    """A kind of difference. Each pattern must be found; a value that one side lacks is `absent`."""

    reason: str
    # Keys of a service that show the difference. `---` begins an override.
    example: str
    key: str
    ours: str = ""
    theirs: str = ""

    def explains(self, *texts: str) -> bool:
        return all(map(re.search, (self.key, self.ours, self.theirs), texts))


KNOWN = [
    Difference(
        "Compose drops the rest of a command after a shell operator; shoal refuses the command",
        "command: a && b",
        key="^refusal$",
        ours="the command has '.', but no shell runs it",
    ),
    Difference(
        "Compose passes a comment in a command to the program; shoal refuses the command",
        "command: 'a # b'",
        key="^refusal$",
        ours="the command has a comment",
    ),
    Difference(
        "a password hash in a default stays whole, as with Swarm; Compose takes its parts for variables",
        "labels: ['a=${UNSET:-$2y$05$salt}']",
        key=r"\.(labels|environment)\.",
        ours=r"\$2y\$05\$salt",
        theirs=r'\$2y\$05"',
    ),
    Difference(
        "a range for one target publishes all of its ports, as with Swarm; Compose picks one",
        "ports: ['7000-7001:70']",
        key=r"\.ports$",
        theirs=r":\d+-\d+:",
    ),
    Difference(
        "a later file replaces a published port, as with Swarm; Compose keeps both uses, and fails to bind the second",
        "ports: ['80:80']---ports: ['80:81']",
        key=r"\.ports$",
        theirs=r":(\d+):\d+/(\w+) .*:\1:\d+/\2",
    ),
    Difference(
        "containers have no SELinux labels, so mounts need none",
        "volumes: ['./a:/a:z']",
        key=r"\.bind\.selinux$",
        ours="^absent$",
    ),
    Difference(
        "a date stays as it was written; Compose prints it in Go's format",
        "environment: {A: 2026-01-31}",
        key=r"\.(labels|environment)\.",
        ours=r'^"\d{4}-\d\d-\d\d',
        theirs=r"\+0000 UTC|T00:00:00Z",
    ),
    Difference(
        "an unknown tag is refused, as some tool was meant to replace its value; Compose ignores it",
        "user: !vault a",
        key="^refusal$",
        ours="the tag .* is not supported",
    ),
    Difference(
        "Compose refuses some files that Swarm accepts, and shoal reads them",
        "command: a (b)",
        key="^refusal$",
        ours="^absent$",
        theirs="invalid command line string|items at .* are equal|must be unique|mutually exclusive",
    ),
]

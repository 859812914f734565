"""Checks Cargo.lock against GitHub's reviewed advisories, which cover crates that RustSec does not, such as yamux.

The exit codes are those of scripts/audit. Source: GitHub's REST API, "List global security advisories".
"""

import json
import os
import re
import sys
import urllib.parse
import urllib.request
from pathlib import Path

# Crates in one request, which keeps its URL short and its results on one page.
BATCH = 50
TIMEOUT_SECONDS = 30


def locked_crates() -> list[str]:
    pattern = r'name = "(.+)"\nversion = "([^+"]+).*"\nsource = "registry'
    return [f"{name}@{version}" for name, version in re.findall(pattern, Path("Cargo.lock").read_text())]


def advisories(crates: list[str]) -> list[dict]:
    api = os.environ.get("GITHUB_API_URL", "https://api.github.com")
    query = urllib.parse.urlencode({"ecosystem": "rust", "affects": ",".join(crates), "per_page": 100})
    request = urllib.request.Request(f"{api}/advisories?{query}", headers={"Accept": "application/vnd.github+json"})
    if token := os.environ.get("GITHUB_TOKEN"):
        request.add_unredirected_header("Authorization", f"Bearer {token}")
    with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
        return json.load(response)


def main() -> int:
    accepted = re.findall(r"^- (GHSA[-\w]+) ", Path("docs/dependencies.md").read_text(), re.MULTILINE)
    crates = locked_crates()
    status = 0
    for start in range(0, len(crates), BATCH):
        try:
            found = advisories(crates[start : start + BATCH])
        except (OSError, ValueError) as error:
            print(f"audit: failed to read GitHub's advisories: {error}", file=sys.stderr)
            return status or 3

        for advisory in found:
            if not advisory.get("withdrawn_at") and advisory["ghsa_id"] not in accepted:
                print(f"{advisory['ghsa_id']}: {advisory['summary']}")
                status = 1
    return status


sys.exit(main())

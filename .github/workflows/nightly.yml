# Runs the shards and the audit each night, so that their failures do not accumulate until a release.
#
# Untried: this file has never run on a forge.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  shards:
    uses: ./.github/workflows/suite.yml
    with:
      parts: >-
        ["shard-1", "shard-2", "shard-3", "shard-4", "shard-5", "shard-6", "shard-7", "shard-8", "shard-9",
        "shard-10", "shard-11", "shard-12", "shard-13"]
  # Unlike a shard, this also fails if the advisories are unavailable.
  audit:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: scripts/audit
        env:
          GITHUB_TOKEN: ${{ github.token }}

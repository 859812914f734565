# Runs the shards each night, so that their failures do not accumulate until a release.
#
# Untried: actionlint accepts this file, but it has never run on a forge.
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
      parts: '["shard-1", "shard-2", "shard-3"]'

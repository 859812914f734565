# Runs .ci/run, and builds the client on a Mac, for each pull request and each commit on main.
#
# Untried: actionlint accepts this file, but it has never run on a forge.
name: test

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    uses: ./.github/workflows/suite.yml
    with:
      parts: '["ci"]'

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@v2
      - name: Build and start the client
        run: cargo run --locked --package shoal-cli --bin shoal -- --version

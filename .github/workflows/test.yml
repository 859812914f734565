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
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # The tests install Debian 12's packages. The version of Rust is fixed, so that a new lint fails no pull request.
      image: rust:1.95-bookworm
      # The tests make namespaces, mounts and control groups. Containers need a /tmp that is not on overlayfs.
      options: --privileged --cgroupns=host --init --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          # The test of an upgrade builds the last release.
          fetch-depth: 0
          persist-credentials: false
      - name: Install the linters
        run: rustup component add clippy rustfmt
      - name: Run the lints, the tests and the stories
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .ci/run

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build and start the client
        run: cargo run --locked --package shoal-cli --bin shoal -- --version

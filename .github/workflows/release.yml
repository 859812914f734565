# Builds the packages of a tag for x86-64 and arm64, and attaches them to a draft release.
#
# Untried: actionlint accepts this file, but it has never run on a forge, and shoal has never been built for arm64.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # Programs that are linked on the runner itself would need a newer glibc than Debian 12 has.
    container: rust:1.91-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install the packaging tools
        run: apt-get update && apt-get install --yes --no-install-recommends busybox-static debhelper rpm systemd
      - name: Build the packages
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          scripts/release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/artifacts/
          if-no-files-found: error

  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: builds
      - name: Merge and verify the checksums
        run: |
          mkdir release
          for build in builds/*; do cp "$build"/shoal* release/; done
          sort --unique builds/*/SHA256SUMS >release/SHA256SUMS
          cd release
          sha256sum --check SHA256SUMS
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" release/* --draft --verify-tag \
            --title "shoal ${GITHUB_REF_NAME#v}" --notes "The changes are listed in docs/changelog.md."

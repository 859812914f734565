#!/bin/sh
# Creates a link in a container, and finds its root as NVIDIA's hook does: hook.sh TARGET LINK, with the state as input.
set -eu
bundle=$(jq -r .bundle)
cd "$bundle"
ln -s "$1" "$(jq -r .root.path config.json)$2"

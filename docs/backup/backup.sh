#!/bin/sh
# The jobs of compose.yml: backup.sh cluster | volumes TAG | prune. A step that fails makes the run fail.
set -eu
# shellcheck source=/dev/null
. /run/secrets/restic.env

# Removes only the locks of runs that were killed.
restic unlock

# Every task has another host name, and restic groups snapshots by it.
case $1 in
  cluster)
    # Not a pipe into restic, which would store a backup that is cut short.
    jq -n '{Passphrase: env.RESTIC_PASSWORD}' |
      curl --silent --show-error --fail-with-body --unix-socket /var/run/docker.sock --json @- \
        --output /cluster.backup http://shoal/shoal/backup || { jq -r .message /cluster.backup >&2; exit 1; }
    restic backup --host shoal --tag cluster /cluster.backup
    ;;
  volumes)
    # The snapshot gets the time of the standby copy, which restic reads as local time.
    copied=$(printf %s "${SHOAL_STANDBY_TIME:-}" | tr T ' ' | tr -d Z)
    TZ=UTC restic backup --host shoal --time "$copied" --tag "$2" /volumes/*
    ;;
  prune)
    restic forget --host shoal --group-by tags --keep-within 14d --keep-weekly 8 --keep-monthly 12 --prune
    restic check --read-data-subset 5%
    ;;
  *)
    echo "backup.sh: expected cluster, volumes TAG or prune" >&2
    exit 2
    ;;
esac

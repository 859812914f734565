#!/bin/sh
# The jobs of compose.yml: backup.sh cluster | volumes | prune. A step that fails makes the run fail.
set -eu
# shellcheck source=/dev/null
. /run/secrets/restic.env

# api PATH [FLAG...] sends a request to the manager that runs this job.
api() {
  path=$1
  shift
  curl --silent --show-error --fail-with-body --unix-socket /var/run/docker.sock "$@" "http://shoal$path"
}

# Prints a line for each volume that a service mounts: its name, its node, and the name of its archive.
list_volumes() {
  api /shoal/data >/data.json
  jq -r 'map(select(.MountedBy and (env.SKIP == "" or (.Name | test(env.SKIP) | not)))) | group_by(.Name)[]
    | length as $count | .[] | "\(.Name) \(.NodeID) \(.Name)\(if $count > 1 then ".\(.Hostname)" else "" end).tar"' /data.json
}

# Prints a line for each host directory with a service's data: one that a deployment created, or that ties the service
# to its node. No node can make a consistent copy of such a directory.
list_directories() {
  api /services >/services.json
  jq -r '.[].Spec | . as $spec | .TaskTemplate.ContainerSpec.Mounts[]?
    | select(.Type == "bind" and (.ReadOnly | not) and (.Source | test("^/(dev|proc|sys|run|var/run)(/|$)") | not))
    | select(.BindOptions.CreateMountpoint or $spec.Labels["shoal.stack.node"])
    | select(env.SKIP == "" or (.Source | test(env.SKIP) | not)) | "\(.Source) of service \($spec.Name)"' /services.json
}

# back_up_volume NAME NODE ARCHIVE stores the standby copy of a volume if that is healthy. Otherwise the node makes a
# copy, for which it stops the volume's tasks briefly. "set -e" does not apply here, as the caller tests the result.
back_up_volume() {
  api /shoal/status >/status.json || return
  standby=$(jq -r --arg name "$1" '.Standbys[]? | select(.Volume == $name and .Problem == "" and .CopiedAt != "").Node' /status.json)
  if [ "$standby" ]; then
    source="/shoal/volumes/$1@standby/archive?node=$standby"
  else
    api "/shoal/volumes/$1/copy?node=$2" --request POST | tail -n 1 >/copy.json
    copy=$(jq -r '.Copy // ""' /copy.json)
    [ "$copy" ] || { cat /copy.json >&2; return 1; }
    source="/shoal/volumes/$copy/archive?node=$2"
  fi

  # restic cannot tell a stream that was cut short, so such a snapshot is removed again.
  rm -f /failed
  { api "$source" || touch /failed; } |
    restic backup --host shoal --tag volume --stdin --stdin-filename "$3" --json --quiet >/summary.json || return
  [ -e /failed ] || return 0
  restic forget "$(jq -r 'select(.snapshot_id).snapshot_id' /summary.json)"
  return 1
}

# Removes only the locks of runs that were killed.
restic unlock

# Tasks differ in their host names, and restic groups snapshots by it.
case $1 in
  cluster)
    # Not a pipe into restic, which would store a backup that is cut short.
    jq -n '{Passphrase: env.RESTIC_PASSWORD}' |
      api /shoal/backup --json @- --output /cluster.backup || { jq -r .message /cluster.backup >&2; exit 1; }
    restic backup --host shoal --tag cluster /cluster.backup
    ;;
  volumes)
    # One volume that fails does not keep the others from their backup.
    list_volumes >/volumes.txt
    status=0
    while read -r name node archive; do
      if back_up_volume "$name" "$node" "$archive" </dev/null; then
        echo "stored volume $name as $archive"
      else
        echo "failed to back up volume $name" >&2
        status=1
      fi
    done </volumes.txt

    list_directories >/directories.txt
    while read -r directory; do
      echo "cannot back up the host directory $directory; mount a named volume instead and deploy with" \
        "--migrate-data, or leave the directory out with BACKUP_SKIP" >&2
      status=1
    done </directories.txt
    exit $status
    ;;
  prune)
    restic forget --host shoal --group-by paths --keep-within 14d --keep-weekly 8 --keep-monthly 12 --prune
    restic check --read-data-subset 5%
    ;;
  *)
    echo "backup.sh: expected cluster, volumes or prune" >&2
    exit 2
    ;;
esac

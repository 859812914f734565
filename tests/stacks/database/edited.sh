#!/bin/sh
# A server with its data in $DATA, for the operator that edits Compose files. $1 is "postgres" or "file".
# It notes in the file "twice" if another server has the directory, and then waits for that one.
idle() {
  trap 'sleep 0.5; exit 0' INT
  while :; do sleep 0.2; done
}
[ "$SHOAL_TASK_SLOT" = 1 ] || idle

mkdir -p "$DATA"
exec 9>>"$DATA/lock"
if ! flock -n 9; then
  echo "$SHOAL_SERVICE_NAME" >>"$DATA/twice"
  flock 9
fi
touch "$DATA/rows"
[ "$1" = postgres ] || idle

if [ ! -e "$DATA/ready" ]; then
  rm -rf "$DATA/pg"
  mkdir -m 700 "$DATA/pg"
  chown app "$DATA/pg"
  start-stop-daemon -S -c app -x "$(which initdb)" -- -N --auth trust --locale C --wal-segsize 1 -D "$DATA/pg" || exit
  echo 'create table rows(id int)' |
    start-stop-daemon -S -c app -x "$(which postgres)" -- --single -D "$DATA/pg" postgres || exit
  touch "$DATA/ready"
fi
exec start-stop-daemon -S -c app -x "$(which postgres)" -- -D "$DATA/pg" -k /tmp -h '' -c shared_buffers=16MB

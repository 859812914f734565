#!/bin/sh
# Prints what the service "web" of compose.yml sees, as lines of QUESTION=ANSWER: probe.sh look|write|read

WRITABLE='/named/new /unnamed/new /missing/new /uploads/new /config/new /config/own /etc/app/new /app.conf /state.json'
EDITED='/uploads/edited /config/edited /etc/app/edited /www/edited /plugin.jar /key'

ask() {
  question=$1
  shift
  if "$@" >/dev/null 2>&1; then echo "$question=yes"; else echo "$question=no"; fi
}

address() {
  ping -c 1 -W 1 "$1" | sed -n '1s/[^(]*(\([^)]*\)).*/\1/p'
}

is_own() {
  ip -4 address | grep -F " $(address "$1")/"
}

look() {
  for name in db database app-db-1 setup helper; do
    ask "reaches $name" timeout 5 wget -q -O - "http://$name:8000/hosts"
  done
  ask 'web is its own address' is_own web
  ask 'app-web-1 is its own address' is_own app-web-1
  ask 'its host name is its own address' is_own "$(hostname)"
  ask 'db is the address of its container' test "$(address db)" = "$(address app-db-1)"

  for path in /named /missing /uploads /uploads/edited /config /config/own /etc/app /app.conf /state.json /www /key; do
    echo "owner of $path=$(stat -c %u:%g "$path")"
    echo "mode of $path=$(stat -c %A "$path")"
  done
  echo "files in /www=$(find /www -type f | wc -l)"
  echo "bytes in /plugin.jar=$(wc -c </plugin.jar)"
}

write() {
  for path in $WRITABLE /outside /www/new /plugin.jar /key; do
    ask "writes $path" sh -c "echo written >$path"
  done
  ask 'renames over /config/own' sh -c 'echo renamed >/config/next && mv /config/next /config/own'
  ask 'changes owners in /config' chown -R 33:33 /config
  ask 'makes a directory in /etc/app' mkdir /etc/app/state
}

read_all() {
  for path in $WRITABLE $EDITED /outside /config/deleted; do
    echo "$path=$(head -n 1 "$path" 2>/dev/null)"
  done
  echo "owner of /config/edited=$(stat -c %u:%g /config/edited)"
}

case $1 in
  look) look ;;
  write) write ;;
  read) read_all ;;
esac

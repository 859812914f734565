#!/bin/sh
# Prints what a service of compose.yml sees, as lines of QUESTION=ANSWER: probe.sh look|write|read|agent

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
  ask '/etc/timezone exists' test -e /etc/timezone
  echo "files in /www=$(find /www -type f | wc -l)"
  echo "bytes in /plugin.jar=$(wc -c </plugin.jar)"
}

write() {
  hostname >/named/host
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

  ask 'it has its first host name' test "$(hostname)" = "$(cat /named/host)"
  ask 'HOSTNAME and /etc/hostname agree' test "$(env | sed -n 's/^HOSTNAME=//p') $(cat /etc/hostname)" = "$(hostname) $(hostname)"
  ask 'its host name is its own address' is_own "$(hostname)"
  for path in /key /table /app.conf /plugin.jar /etc/hosts; do
    echo "kind and links of $path=$(stat -c '%F %h' "$path")"
  done
}

agent() {
  ask 'the API responds' curl -fs -m 5 --unix-socket /var/run/docker.sock http://localhost/_ping
  ask 'finds its container by its host name' curl -fs -m 5 --unix-socket /var/run/docker.sock "http://localhost/containers/$(hostname)/json"
  ask 'changes the mode of the socket' chmod u+r /var/run/docker.sock
  ask 'writes to /proc/1/fd/1' sh -c 'echo >/proc/1/fd/1'
  ask 'signals its first process' kill -0 1
  echo "first process=$(cat /proc/1/comm)"
  echo "its standard streams=$(readlink /proc/1/fd/0) $(readlink /proc/1/fd/1 | cut -d: -f1)"
  for field in Umask Uid Gid CapEff NoNewPrivs Seccomp; do
    echo "its $field=$(sed -n "s/^$field:\t//p" /proc/1/status | xargs)"
  done
  echo "size of /dev/shm=$(stat -f -c %b /dev/shm)"
  echo "devices=$(cd /dev && echo *)"
  echo "interfaces=$(cd /sys/class/net && echo eth* lo)"
  echo "first unprivileged port=$(cat /proc/sys/net/ipv4/ip_unprivileged_port_start)"
  echo "localhost=$(address localhost)"
}

case $1 in
  look) look ;;
  write) write ;;
  read) read_all ;;
  agent) agent ;;
esac

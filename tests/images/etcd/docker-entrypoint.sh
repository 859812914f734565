#!/bin/bash
# Runs a member under the address of its host name. It joins the members that the names in the arguments lead to, in the
# place of those that no longer answer, and leaves when it is stopped. With --new it begins a cluster.
set -u
own=http://$(hostname -i)
export ETCD_NAME=$HOSTNAME ETCD_DATA_DIR=/var/lib/etcd/member
export ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380 ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
export ETCD_INITIAL_ADVERTISE_PEER_URLS=$own:2380 ETCD_ADVERTISE_CLIENT_URLS=$own:2379

join() {
  local others id state client added
  others=$(getent ahostsv4 "$@" | awk '$2 == "STREAM" { print $1 ":2379" }' | paste -sd,)
  [ -n "$others" ] || return 1
  etcdctl --endpoints "$others" member list | tr -d , | while read -r id state _ _ client _; do
    [ "$state" != started ] || etcdctl --endpoints "$client" endpoint status || etcdctl --endpoints "$others" member remove "$id"
  done
  added=$(etcdctl --endpoints "$others" member add "$HOSTNAME" --peer-urls "$own:2380") || return 1
  eval "$(grep '^ETCD_INITIAL_CLUSTER' <<<"$added" | sed 's/^/export /')"
}

leave() {
  local id
  id=$(etcdctl member list | grep -F "$own:2380" | cut -d, -f1)
  until etcdctl member remove "$id" || ! kill -0 "$server"; do sleep 1; done
}

if [ "$1" = --new ]; then
  export ETCD_INITIAL_CLUSTER=$HOSTNAME=$own:2380
else
  until join "$@"; do sleep 1; done
fi
etcd &
server=$!
trap leave TERM
wait "$server"

# What the pages need of the internet: DNS, a CA and S3. The servers run at the switch of namespaces.sh, whose network
# has no way out.
# shellcheck shell=bash disable=SC2154 # reader.sh sets 'repository'
SWITCH=192.0.2.254

# Starts a DNS server that knows no name yet.
start_dns() {
  pebble-challtestsrv -dns01 $SWITCH:53 -defaultIPv4= -defaultIPv6= -http01= -https01= -tlsalpn01= &>"$STORY_DIR/dns.log" &
  dns_server=$!
  eventually 10 curl -fsS http://$SWITCH:8055/clear-a -d '{"host": "example.com"}'
  use_dns
}

use_dns() {
  echo "nameserver $SWITCH" >"$STORY_DIR/resolv.conf"
  # With systemd-resolved, the file is a link into /run, which is empty here.
  [ -e /etc/resolv.conf ] || install -D /dev/null "$(realpath -m /etc/resolv.conf)"
  mount --bind "$STORY_DIR/resolv.conf" /etc/resolv.conf
}

# Replaces that server by a real one. All names below example.com lead to the three machines, and it takes updates that
# are signed with TSIG_KEY.
start_name_server() {
  local dir=$STORY_DIR machine
  TSIG_KEY=$(openssl rand -base64 32)
  cat >"$dir/knot.conf" <<END
server:
  listen: $SWITCH@53
  rundir: $dir
database:
  storage: $dir
key:
  - id: shoal
    algorithm: hmac-sha256
    secret: $TSIG_KEY
acl:
  - id: update
    key: shoal
    action: update
zone:
  - domain: example.com
    storage: $dir
    acl: update
END
  printf '%s\n' '@ 1 SOA ns1 admin 1 60 60 60 1' '@ 1 NS ns1' "ns1 1 A $SWITCH" >"$dir/example.com.zone"
  for machine in 1 2 3; do
    printf "%s 1 A 192.0.2.$machine\n" @ '*' '*.preview' >>"$dir/example.com.zone"
  done

  if [ -n "${dns_server:-}" ]; then
    kill "$dns_server"
    wait "$dns_server" || true
  fi
  knotd -c "$dir/knot.conf" &>"$dir/knot.log" &
  name_server=$!
  eventually 10 expect ns1 kdig +short "@$SWITCH" NS example.com
  use_dns
}

signal_name_server() {
  kill "-$1" "$name_server"
}

# Replaces the A records of a name by the addresses of machines: point_name NAME N...
point_name() {
  local addresses
  addresses=$(printf '"192.0.2.%s",' "${@:2}")
  curl -fsS http://$SWITCH:8055/clear-a -d "{\"host\": \"$1\"}"
  curl -fsS http://$SWITCH:8055/add-a -d "{\"host\": \"$1\", \"addresses\": [${addresses%,}]}"
}

# Starts the stand-in for Let's Encrypt, and makes the laptop trust it. Its certificates last $1 seconds, or 90 days.
start_ca() {
  local dir=$STORY_DIR
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=switch -keyout "$dir/tls.key" \
    -out "$dir/tls.pem" -addext "subjectAltName=IP:$SWITCH" -addext basicConstraints=CA:false 2>"$dir/openssl.log"
  cat >"$dir/pebble.json" <<END
{"pebble": {"listenAddress": "$SWITCH:14000", "managementListenAddress": "$SWITCH:15000", "httpPort": 80,
  "certificate": "$dir/tls.pem", "privateKey": "$dir/tls.key", "certificateValidityPeriod": ${1:-7776000}}}
END
  PEBBLE_VA_SLEEPTIME=4 pebble -config "$dir/pebble.json" -dnsserver $SWITCH:53 &>"$dir/pebble.log" &
  eventually 30 curl -fsS --cacert "$dir/tls.pem" -o "$dir/pebble-root.pem" https://$SWITCH:15000/roots/0
  export CURL_CA_BUNDLE=$dir/pebble-root.pem
}

# Makes the cluster order its certificates there.
use_ca() {
  shoal route config --acme-directory "https://$SWITCH:14000/dir" --acme-root "$STORY_DIR/tls.pem" >/dev/null
}

start_s3() {
  "$repository/target/backup-venv/bin/python" -m moto.server -H $SWITCH -p 80 &>"$STORY_DIR/s3.log" &
  eventually 30 curl -fsS http://$SWITCH
}

# What the tutorial needs of the internet: DNS, a CA, S3 and two images. The servers run at the switch of namespaces.sh,
# whose network has no way out.
# shellcheck shell=bash disable=SC2154 # the story sets 'repository' and 'here'
SWITCH=192.0.2.254

# Starts the servers, with their files in the current directory.
start_internet() {
  unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=switch -keyout tls.key -out tls.pem \
    -addext "subjectAltName=IP:$SWITCH" -addext basicConstraints=CA:false 2>openssl.log
  "$repository/target/backup-venv/bin/python" -m moto.server -H $SWITCH -p 80 &>s3.log &
  start_dns
  start_pebble
  build_images
  eventually 30 curl -fsS http://$SWITCH
}

start_dns() {
  pebble-challtestsrv -dns01 $SWITCH:53 -defaultIPv4= -defaultIPv6= -http01= -https01= -tlsalpn01= &>dns.log &
  eventually 10 curl -fsS http://$SWITCH:8055/add-a \
    -d '{"host": "guestbook.example.com", "addresses": ["192.0.2.1", "192.0.2.2", "192.0.2.3"]}'
  echo "nameserver $SWITCH" >resolv.conf
  # With systemd-resolved, the file is a link into /run, which is empty here.
  [ -e /etc/resolv.conf ] || install -D /dev/null "$(realpath -m /etc/resolv.conf)"
  mount --bind resolv.conf /etc/resolv.conf
}

start_pebble() {
  cat >pebble.json <<END
{"pebble": {"listenAddress": "$SWITCH:14000", "managementListenAddress": "$SWITCH:15000", "httpPort": 80,
  "certificate": "tls.pem", "privateKey": "tls.key", "certificateValidityPeriod": 7776000}}
END
  PEBBLE_VA_NOSLEEP=1 pebble -config pebble.json -dnsserver $SWITCH:53 &>pebble.log &
  eventually 30 curl -fsS --cacert tls.pem -o pebble-root.pem https://$SWITCH:15000/roots/0
  export CURL_CA_BUNDLE=$PWD/pebble-root.pem
}

# Puts Debian into the laptop's builder, and PostgreSQL into an archive for the nodes.
build_images() {
  printf '%s\n' '[storage]' "driver = 'overlay'" "graphroot = '$PWD/buildah'" "runroot = '/run/buildah'" >storage.conf
  export SHOAL_BUILDER=buildah BUILDAH_ISOLATION=chroot CONTAINERS_STORAGE_CONF=$PWD/storage.conf
  build_stand_in tutorial debian:bookworm-slim
  build_stand_in databases postgres:15
  buildah push --quiet postgres:15 docker-archive:postgres.tar:postgres:15
}

# Builds the image $2 on the image $1 of scripts/debian-image. That lacks the history which later builds need; squashing
# writes one.
build_stand_in() {
  buildah pull --quiet "docker-archive:$repository/target/images/$1.tar"
  buildah build --quiet --pull-never --squash --format docker --tag "docker.io/library/$2" "$here/tutorial/${2%:*}"
}

# Makes machine $1 use these servers, and never Let's Encrypt.
connect_to_internet() {
  on "$1" "cp --remove-destination $STORY_DIR/resolv.conf /etc/resolv.conf
    mkdir /etc/shoal; echo 'lets-encrypt = false' >/etc/shoal/shoald.toml"
}

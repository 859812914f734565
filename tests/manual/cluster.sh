# Clusters for the pages that assume one, and what happens to their machines.
# shellcheck shell=bash disable=SC2154 # reader.sh sets 'repository'

# Boots $1 empty machines, which use the DNS server at the switch and never Let's Encrypt.
boot_machines() {
  local machine
  start_dns
  for machine in $(seq "$1"); do
    boot "$machine"
    on "$machine" "cp --remove-destination $STORY_DIR/resolv.conf /etc/resolv.conf
      mkdir /etc/shoal; echo 'lets-encrypt = false' >/etc/shoal/shoald.toml"
  done
}

# Installs shoal on machine $1 without starting it.
install_programs() {
  on "$1" "ln -s $STORY_DIR/bin/shoal $STORY_DIR/bin/shoald /usr/local/bin/"
}

# Gives machine $1 Docker's newest client, with Compose.
install_docker_client() {
  local client=$repository/target/compat-client/usr/bin
  mkdir -p "$STORY_DIR/client"
  cp -uL "$client"/docker{,-compose} "$STORY_DIR/client/"
  on "$1" "mkdir -p /usr/local/lib/docker/cli-plugins; ln -sf $STORY_DIR/client/docker /usr/local/bin/
    ln -sf $STORY_DIR/client/docker-compose /usr/local/lib/docker/cli-plugins/"
}

# Gives Docker Engine on machine $1 a directory that is not on the overlay.
prepare_engine() {
  mkdir "$STORY_DIR/n$1/docker"
  on "$1" "mkdir -p /var/lib/docker; mount --bind $STORY_DIR/n$1/docker /var/lib/docker"
}

# Starts three peers from one configuration, and makes them the laptop's context. Boots $1 machines, by default three.
start_peers() {
  local machine
  boot_machines "${1:-3}"
  openssl rand -hex 32 >"$STORY_DIR/cluster-secret"
  for machine in 1 2 3; do
    install_programs $machine
    on $machine "install -m 600 $STORY_DIR/cluster-secret /etc/shoal/; cat >>/etc/shoal/shoald.toml; systemctl start shoald" <<END
join = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
bootstrap-expect = 3
cluster-secret-file = "/etc/shoal/cluster-secret"
END
  done
  wait_for_three_voters
  shoal context create shoal root@n1 root@n2 root@n3 >/dev/null
}

# Waits until the cluster of the manager can lose any machine.
wait_for_three_voters() {
  eventually 30 expect 'the loss of 1 voter' on "$manager" 'shoal status'
}

# Copies the tutorial's files to ~/guestbook, and provides what they need. The site's name leads to these machines.
prepare_guestbook() {
  export SITE=guestbook.example.com
  point_name $SITE "$@"
  start_ca
  use_ca
  provide_builder
  load_postgres postgres:15
  cp -r "$repository/docs/tutorial" ~/guestbook
}

# Also deploys that stack, and signs the book.
deploy_guestbook() {
  prepare_guestbook "$@"
  openssl rand -hex 16 >~/guestbook/password.txt
  run shoal stack deploy --quiet -c ~/guestbook/compose.yml
  eventually 30 curl -fs -d Ada "https://$SITE"
}

# Creates a service, and waits for it no longer than it takes to start.
create() {
  run shoal service create --quiet --update-monitor 1s --name "$@"
}

# Runs a command while machine $1 is the only one that takes new tasks.
only_on() {
  local others node
  others=$(shoal node ls --format '{{.Hostname}}' | grep -vx "n$1")
  for node in $others; do shoal node update --availability pause "$node" >/dev/null; done
  "${@:2}"
  for node in $others; do shoal node update --availability active "$node" >/dev/null; done
}

# Succeeds if a task of the service $1 runs on machine $2.
runs_on() {
  shoal service ps --filter desired-state=running --format '{{.Node}} {{.CurrentState}}' "$1" | grep "^n$2 Running"
}

# Cuts the power of machine $1.
power_off() {
  echo "n$1 loses its power."
  ip link set "cable$1" down
  on "$1" "kill -KILL \$(cat /run/shoald.pid); systemctl stop shoal-containers" 2>/dev/null
}

power_on() {
  echo "n$1 boots."
  ip link set "cable$1" up
  on "$1" 'systemctl start shoald'
}

# Boots machine $1, which is off, with an empty disk. It joins as a new node.
replace_disk() {
  remember_node "$1"
  on "$1" 'find /var/lib/shoal -mindepth 1 -delete'
  power_on "$1"
  wait_for_three_voters
}

# Lets remove_traces find the control groups of a node whose ID is about to be deleted.
remember_node() {
  install -D "$STORY_DIR/n$1/data/node-id" "$STORY_DIR/n$1-$SECONDS/data/node-id"
}

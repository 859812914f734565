# The side of 'shoal machine' that runs on the machine, as: sh -c 'eval "$1"' sh THIS-TEXT
#
# It reads one request from each line of its input. An answer is some lines, and then "shoal-status" with an exit status.
# shellcheck shell=sh
script=$1
user=${2:-$(id -un)}
cache=/var/cache/shoal
work=$cache/upload.$$
# As in the unit, the programs of a package come before those in /usr/local.
export PATH="/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:$PATH" LC_ALL=C DEBIAN_FRONTEND=noninteractive
umask 022

has() { command -v "$1" >/dev/null; }
answer() { printf '%s\nshoal-status %s\n' "$2" "$1"; }
fail() { echo "$*" && exit 1; }

# Starts this script again as root. A password arrives twice: for a trial, and for the sudo that stays.
# shellcheck disable=SC2016 # the inner shell expands it
become_root() {
  if ! has sudo; then
    said="sudo is not installed"
  elif sudo -kn sh -c : 2>/dev/null; then
    exec sudo -n sh -c 'eval "$1"' sh "$script" "$user"
  else
    answer 0 password
    IFS= read -r password || exit
    if said=$(printf '%s\n' "$password" | sudo -kS -p '' sh -c : 2>&1); then
      exec sudo -kS -p '' sh -c 'eval "$1"' sh "$script" "$user"
    fi
  fi
  answer 1 "$user cannot become root ($(echo "$said" | sed 's/^Sorry, try again.*/the password is wrong/; q')); log in as root, or as a user who may use sudo"
  exit 1
}

facts() {
  echo "system=$(uname -s)"
  echo "kernel=$(uname -r)"
  echo "architecture=$(uname -m)"
  echo "firewall=$(firewall)"
  [ ! -d /run/systemd/system ] || echo systemd=yes
  for tool in dpkg rpm; do
    ! has $tool || echo "$tool=yes"
  done
  has shoald || { echo "node=$(cat /var/lib/shoal/node-id)" && return; }
  [ ! -e /usr/bin/shoald ] || echo packaged=yes
  echo "version=$(shoald --version | cut -d' ' -f2)"
  echo "port=$(shoald config | sed -n 's/^[# ]*listen-addr = ".*:\([0-9]*\)".*/\1/p')"
  echo "digest=$(sed -n "s/ $(program_identity)\$//p" $cache/installed)"
  data=$(shoald config | sed -n 's/^data-dir = "\([^"]*\)".*/\1/p')
  echo "node=$(timeout 20 shoal -H "unix://$1" status --format '{{.Node}}' | grep . ||
    cat "${data:-/var/lib/shoal}/node-id")"
} 2>/dev/null

# Prints something that changes when shoald is replaced, also by hand.
program_identity() { stat -Lc %i-%s-%Y "$(command -v shoald)"; }

# Prints what filters incoming packets. For nftables, that includes the family, the table and the chain.
firewall() {
  if ufw status | grep -q '^Status: active'; then
    echo ufw
  elif firewall-cmd --state >/dev/null; then
    echo firewalld
  elif iptables -S INPUT | grep -qE 'DROP|REJECT'; then
    echo iptables
  else
    nft list ruleset | awk '
      $1 == "table" { table = $2 " " $3; input = 0 }
      $1 == "chain" { chain = $2; input = 0 }
      /hook input/ && table !~ / shoal/ { input = 1 }
      input && /drop|reject/ { print "nftables", table, chain; exit }'
  fi
}

# Stores the next $1 bytes of the input, which must have the SHA-256 digest $2.
receive() {
  # All bytes are read, also if the disk is full.
  head -c "$1" | { { mkdir -p "$work" && cat >"$work/package"; } || cat >/dev/null; }
  echo "$2  $work/package" | sha256sum -c --status || fail "the package did not arrive whole; is there room in $cache?"
}

# Prints the version of the received package, which has the format $1. Fails if it does not run here.
inspect() {
  cd "$work"
  rm -rf files
  mkdir files
  case $1 in
    deb) dpkg-deb -x package files ;;
    archive) tar -xf package -C files --strip-components 1 --no-same-owner ;;
    rpm)
      rpm -U --test --replacepkgs --oldpackage package
      rpm -qp --queryformat '%{NAME}d %{VERSION}\n' package | tr '~' -
      return
      ;;
  esac
  [ -e files/usr/bin/shoald ] || fail "it is not a package of shoal"
  said=$(files/usr/bin/shoald --version 2>&1) ||
    fail "it does not run here (${said##*: }); name one that was built for $(uname -m) and $(getconf GNU_LIBC_VERSION)"
  echo "$said"
}

# Installs the inspected package, which has the format $1 and the digest $2, and has the daemon run from it.
install_package() {
  cd "$work"
  has nft || install_nftables || fail "networks need the package nftables; install it"
  before=$(systemctl show --property MainPID shoald)
  case $1 in
    deb) install_deb ;;
    rpm) rpm -U --replacepkgs --replacefiles --oldpackage package ;;
    archive) sh files/install || fail "$(daemon_log)" ;;
  esac
  [ "$(systemctl show --property MainPID shoald)" != "$before" ] || systemctl restart shoald || fail "$(daemon_log)"
  echo "$2 $(program_identity)" >$cache/installed
}

install_nftables() {
  if has apt-get; then
    apt-get -qq update
    apt-get -qq -o DPkg::Lock::Timeout=300 install nftables
  else
    dnf -qy install nftables
  fi
}

# A new machine often installs its updates in the first minutes, and dpkg does not wait for their lock.
install_deb() {
  tries=100
  until said=$(dpkg --force-confold --install package 2>&1); do
    tries=$((tries - 1))
    [ $tries -gt 0 ] || fail "$said"
    echo "$said" | grep -q 'locked by' || fail "$said"
    sleep 3
  done
}

daemon_log() { journalctl --unit shoald --lines 8 --output cat --no-pager; }

start() {
  systemctl enable --quiet --now shoald || fail "$(daemon_log)"
  if [ "$(id -u "$user")" != 0 ] && ! id -nG "$user" | tr ' ' '\n' | grep -qx shoal; then
    usermod -aG shoal "$user"
    echo "added $user to the group shoal, whose members have the rights of root"
  fi
}

# Over ssh, the client of Docker runs "docker system dial-stdio" on the machine.
serve_docker() {
  ! has docker && [ ! -e /snap/bin/docker ] || return 0
  cat >/usr/local/bin/docker.new <<'END'
#!/bin/sh
# Written by "shoal machine", so that "docker --context" reaches this node. Nothing else needs it.
for docker in /usr/bin/docker /snap/bin/docker; do
  [ ! -x $docker ] || exec $docker "$@"
done
case "$*" in *"system dial-stdio") exec shoal "$@" ;; esac
echo "Docker is not installed: $0 only leads its remote clients to shoal." >&2
exit 127
END
  chmod 755 /usr/local/bin/docker.new
  mv /usr/local/bin/docker.new /usr/local/bin/docker
}

# Prints whether port $2 of the address $1 takes a connection.
# shellcheck disable=SC2016 # the inner shell expands it
probe() {
  has bash || fail "bash is not installed"
  if timeout 5 bash -c ': <"/dev/tcp/$0/$1"' "$1" "$2" 2>/dev/null; then echo open; else echo shut; fi
}

trap '[ ! -d "$work" ] || rm -rf "$work"' EXIT
trap exit HUP INT PIPE TERM
answer 0 ready
while read -r request first second; do
  case $request in
    root) [ "$(id -u)" = 0 ] || become_root && output=ready ;;
    receive) output=$(receive "$first" "$second" 2>&1) ;;
    # The output is held back, so an installation runs to its end if the connection breaks. The next one waits for it.
    install) output=$(
      set -e
      exec 2>&1 </dev/null 9>$cache/lock
      flock -w 600 9 || fail "another installation is still running"
      install_package "$first" "$second" 9>&-
    ) ;;
    facts | inspect | start | serve_docker | probe) output=$(set -e && "$request" "$first" "$second" 2>&1 </dev/null) ;;
    *) exit 2 ;;
  esac
  answer $? "$output"
done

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
# After apt, needrestart would ask which services to restart, or restart them.
export NEEDRESTART_SUSPEND=1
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
  echo "wireguard=$(shoald config | sed -n 's/^wireguard-port = "*\([0-9]*\).*/\1/p')"
  ! shoald config | grep -q '^advertise-addr = ' || echo advertises=yes
  echo "digest=$(sed -n "s/ $(program_identity)\$//p" $cache/installed)"
  echo "node=$(timeout 20 shoal -H "unix://$1" status --format '{{.Node}}' | grep . ||
    cat "$(data_dir)/node-id")"
} 2>/dev/null

data_dir() { shoald config 2>/dev/null | sed -n 's/^data-dir = "\([^"]*\)".*/\1/p' | grep . || echo /var/lib/shoal; }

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
  echo "$2  $work/package" | sha256sum -c --status || fail "the package is incomplete; check the free disk space in $cache"
}

# Prints the version of the received package, which has the format $1. Fails if it does not run here.
inspect() {
  cd "$work"
  rm -rf files
  mkdir files
  case $1 in
    deb) dpkg-deb -x package files ;;
    archive)
      has tar || install_tool tar || fail "unpacking the archive needs the package tar; install it"
      tar -xf package -C files --strip-components 1 --no-same-owner
      ;;
    rpm)
      # The package is not signed, which the rpm of Fedora refuses. Its checksum was verified.
      rpm -U --nosignature --test --replacepkgs --oldpackage package
      rpm -qp --nosignature --queryformat '%{NAME}d %{VERSION}\n' package | tr '~' -
      return
      ;;
  esac
  [ -e files/usr/bin/shoald ] || fail "it is not a package of shoal"
  ! findmnt -no OPTIONS -T . 2>/dev/null | grep -qw noexec ||
    fail "the new version cannot be tested, because $(findmnt -no TARGET -T .) is mounted with noexec; remount it with exec, or install shoal manually"
  said=$(files/usr/bin/shoald --version 2>&1) ||
    fail "it does not run here (${said##*: }); name one that was built for $(uname -m) and $(getconf GNU_LIBC_VERSION), or run 'scripts/install $(uname -m)' in a checkout"
  echo "$said"
}

# Installs the inspected package, which has the format $1 and the digest $2, and has the daemon run from it.
install_package() {
  cd "$work"
  has nft || install_tool nftables || fail "networks need the package nftables; install it"
  before=$(systemctl show --property MainPID shoald)
  case $1 in
    deb) unlocked dpkg --force-confold --install package ;;
    rpm) rpm -U --nosignature --replacepkgs --replacefiles --oldpackage package ;;
    archive) sh files/install || fail "$(daemon_log)" ;;
  esac
  [ "$(systemctl show --property MainPID shoald)" != "$before" ] || systemctl restart shoald || fail "$(daemon_log)"
  echo "$2 $(program_identity)" >$cache/installed
}

# Installs the distribution's package $1.
install_tool() {
  if has apt-get; then
    unlocked apt-get -qq update
    apt-get -qq -o DPkg::Lock::Timeout=300 install "$1"
  else
    dnf -qy install "$1"
  fi
}

# Runs dpkg or apt-get, which do not wait for their locks. A new machine often installs updates in its first minutes.
unlocked() {
  tries=100
  until said=$("$@" 2>&1); do
    tries=$((tries - 1))
    if [ $tries = 0 ] || ! echo "$said" | grep -qE 'locked by|Could not get lock'; then
      echo "$said"
      return 1
    fi
    sleep 3
  done
}

# Prints what the machine lacks for running tasks, and then "unfit" if that includes an error. $1 is the daemon's socket.
check_host() {
  # The check reads shoald.toml, so it would try the wrong directory for a daemon that got another one by a flag.
  if [ ! -e "$(data_dir)/shoald.pid" ] && timeout 20 shoal -H "unix://$1" system dial-stdio >/dev/null 2>&1; then
    echo "warning: the machine was not checked, as its daemon has another data-dir than shoald.toml; run 'shoald check-host' with that daemon's flags"
    return
  fi
  status=0
  said=$(timeout -k 5 120 shoald check-host 2>&1) || status=$?
  case $status in
    0) echo "$said" ;;
    1) printf '%s\nunfit\n' "$said" ;;
    *) printf '%s\n' "$said" "warning: 'shoald check-host' did not finish (status $status); run it there as root" ;;
  esac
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

# Prints this machine's address on the way to the address $1, unless the default route has the same.
address_towards() {
  address=$(source_address "$1")
  [ "$address" = "$(source_address 203.0.113.1)" ] || echo "$address"
}

source_address() { ip -o route get "$1" 2>/dev/null | sed -n 's/.* src \([^ ]*\).*/\1/p'; }

# Removes what all daemons of a machine share in its kernel, unless one still has a bridge. IP forwarding and the policy
# that guards it stay, as other programs may have come to rely on them.
remove_rules() {
  ! grep -q '^ *shl-' /proc/net/dev || return 0
  for family in ip ip6; do
    for handle in $(nft --handle list chain $family filter FORWARD 2>/dev/null | sed -n 's/.*ifname "shl-\*" .*accept # handle //p'); do
      nft delete rule $family filter FORWARD handle "$handle"
    done
  done
  if grep -qs '^shoal-container ' /sys/kernel/security/apparmor/profiles; then
    printf shoal-container >/sys/kernel/security/apparmor/.remove
  fi
}

# Removes what an installation has added. Volumes stay unless $1 is "delete".
uninstall() {
  data=$(data_dir)
  [ ! -e "$data/node-id" ] || fail "it is still a member of a cluster"
  for unit in shoald shoal-containers; do
    ! systemctl cat $unit >/dev/null 2>&1 || systemctl disable --quiet --now $unit
  done
  erase_secret
  remove_data "$data" "$1"
  remove_rules
  remove_programs
  clean_engine "$1"
  systemctl daemon-reload
  ! getent group shoal >/dev/null || groupdel shoal || echo "kept the group shoal"
  rm -rf --one-file-system /etc/shoal $cache
  rm -rf --one-file-system /run/shoal 2>/dev/null || echo "kept /run/shoal, which is in use, until the next boot"
}

# Overwrites the cluster secret before the machine is given up. A file outside of /etc/shoal may be shared with others.
erase_secret() {
  secret=$(shoald config 2>/dev/null | sed -n 's/^cluster-secret-file = "\([^"]*\)".*/\1/p')
  [ -f "$secret" ] || return 0
  case $(realpath "$secret") in
    /etc/shoal/*)
      shred -u "$secret" 2>/dev/null || rm -f "$secret"
      echo "erased the cluster secret in $secret"
      ;;
    *) echo "kept $secret, which has the cluster secret; delete it yourself" ;;
  esac
}

remove_data() {
  [ -d "$1" ] || return 0
  if [ "$1" != /var/lib/shoal ]; then
    echo "kept $1, as it may hold more than shoal's files; delete it yourself"
    return
  fi
  ! grep -q " $(realpath "$1")/" /proc/mounts || fail "something is mounted below $1; unmount it"

  kept=
  for volume in "$1"/volumes/* "$1"/damaged/*; do
    # A volume that was moved away leaves its empty directory.
    if [ -e "$volume" ] && [ -n "$(ls -A "$volume/_data" 2>&1)" ]; then kept="$kept ${volume##*/}"; fi
  done
  if [ -n "$kept" ] && [ "$2" != delete ]; then
    echo "kept $1 for these volumes:$kept; to delete them, run the command again with --delete-data"
    return
  fi
  find "$1/" -mindepth 1 -delete
  [ -L "$1" ] || mountpoint -q "$1" || rmdir "$1"
}

engine() { timeout 300 docker --host unix:///var/run/docker.sock "$@"; }

# Removes from Docker Engine what only shoal can have put there: the images that it built, and standby copies if $1 is
# "delete". Any other volume may be older than shoal, so it is only named.
clean_engine() {
  if ! volumes=$(engine volume ls --quiet 2>/dev/null); then
    [ ! -d /var/lib/docker/volumes ] || echo "kept all volumes and images of Docker Engine, which does not respond"
    return 0
  fi

  for image in $(engine image ls --format '{{.Repository}}:{{.Tag}}' | grep -E ':shoal-[0-9a-f]{12}$'); do
    engine image rm "$image" >/dev/null 2>&1 || echo "kept the image $image, which Docker Engine did not remove"
  done

  kept=
  for volume in $volumes; do
    if [ "$1" = delete ] && echo "$volume" | grep -qxE 'standby-[0-9a-f]{32}'; then
      engine volume rm "$volume" >/dev/null
    else
      kept="$kept $volume"
    fi
  done
  [ -z "$kept" ] || echo "kept these volumes of Docker Engine:$kept; 'docker volume rm' deletes them"
}

remove_programs() {
  if dpkg --status shoal >/dev/null 2>&1; then
    unlocked dpkg --purge shoal
  elif rpm --query --nosignature shoal >/dev/null 2>&1; then
    rpm --erase --nosignature shoal
  fi

  rm -f /etc/needrestart/conf.d/shoal.conf
  rmdir /etc/needrestart/conf.d /etc/needrestart 2>/dev/null || true
  cd /usr/local
  ! grep -qs '^# Written by "shoal machine"' bin/docker || rm bin/docker
  rm -rf bin/shoal bin/shoald lib/systemd/system/shoal[d-]* share/doc/shoal share/man/man[18]/shoal[d.-]* \
    share/bash-completion/completions/shoal share/zsh/site-functions/_shoal share/fish/vendor_completions.d/shoal.fish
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
    facts | inspect | check_host | start | serve_docker | probe | source_address | address_towards | uninstall)
      output=$(set -e && "$request" "$first" "$second" 2>&1 </dev/null)
      ;;
    *) exit 2 ;;
  esac
  answer $? "$output"
done

# Machines in namespaces, for stories that need several and would be too slow in emulation. The story is the laptop.
#
# Machine N is called nN and has the address 192.0.2.N. It has this host's files under an overlay, a real sshd and sudo,
# and the users root and ada. systemctl is a stand-in. Source this first: it starts the story again in namespaces of its
# own, whose processes all end with it. Needs root, and the programs in SHOAL_BIN_DIR.
# shellcheck shell=bash
here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
. "$here/steps.sh"

# Control groups outlive the namespaces. Those of other stories may vanish at any time, so find must not visit them.
remove_traces() {
  local file group
  for file in "$STORY_DIR"/n*/data/node-id; do
    [ -s "$file" ] || continue
    for group in /sys/fs/cgroup/{,*/}shoal/"$(cat "$file")"*; do
      [ ! -d "$group" ] || find "$group" -depth -type d -delete
    done
  done
  rm -rf "$STORY_DIR"
}

if [ -z "${STORY_DIR:-}" ]; then
  SHOAL_BIN_DIR=$(realpath "$SHOAL_BIN_DIR")
  STORY_DIR=$(mktemp -d /tmp/shoal-story.XXXXXX)
  export STORY_DIR SHOAL_BIN_DIR
  trap remove_traces EXIT
  unshare --mount --net --pid --kill-child --mount-proc "$0" "$@"
  exit
fi

# A child of the client removes the directory of an ssh login after the client has exited. The end of the story kills
# that child, so temporary files go where remove_traces finds them.
export TMPDIR=$STORY_DIR/tmp
mkdir "$TMPDIR" "$STORY_DIR/bin"
ssh-keygen -q -N '' -t ed25519 -f "$STORY_DIR/key"
ssh-keygen -q -N '' -t ed25519 -f "$STORY_DIR/host-key"
echo "* $(cat "$STORY_DIR/host-key.pub")" >"$STORY_DIR/known-hosts"
printf '%s\n' "IdentityFile $STORY_DIR/key" 'IdentityAgent none' "UserKnownHostsFile $STORY_DIR/known-hosts" \
  >"$STORY_DIR/ssh-config"
printf '#!/bin/sh\nexec %s -F %s "$@"\n' "$(command -v ssh)" "$STORY_DIR/ssh-config" >"$STORY_DIR/bin/ssh"
chmod +x "$STORY_DIR/bin/ssh"
strip -o "$STORY_DIR/bin/shoal" "$SHOAL_BIN_DIR/shoal"
strip -o "$STORY_DIR/bin/shoald" "$SHOAL_BIN_DIR/shoald"
export PATH=$STORY_DIR/bin:$PATH DOCKER_CONFIG=$STORY_DIR/docker
unset SHOAL_HOST SHOAL_CONTEXT DOCKER_HOST
mount -t tmpfs tmpfs /run
# The machines share this kernel, whose AppArmor profile 'machine rm' must not unload.
[ ! -e /sys/kernel/security/apparmor/.remove ] || mount --bind /dev/null /sys/kernel/security/apparmor/.remove
ip link set lo up
ip link add switch up type bridge
ip address add 192.0.2.254/24 dev switch

# Starts an empty machine. Its cable is the interface cableN.
boot() {
  mkdir -p "$STORY_DIR/n$1"
  unshare --mount --net --uts "$here/namespaces/boot" "$1" &
  echo $! >"$STORY_DIR/n$1/pid"
  printf 'Host n%s\nHostName 192.0.2.%s\n' "$1" "$1" >>"$STORY_DIR/ssh-config"
  eventually 10 ip link set "cable$1" master switch up
  eventually 10 ssh -n "root@n$1" true
}

# Runs a command of the shell on the console of a machine: on N COMMAND
on() {
  nsenter --target "$(cat "$STORY_DIR/n$1/pid")" --mount --net --uts \
    env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin sh -ec "$2"
}

# Runs a command, which has to end with the status $1 and to print the text $2.
ends() {
  local status=0
  printf '$ %s\n' "${*:3}"
  "${@:3}" 2>&1 | tee said || status=$?
  [ $status = "$1" ] && grep -qF -- "$2" said && return
  echo "wanted status $1 and '$2'; the status is $status"
  return 1
}

# Makes the archive $1 of the programs in the directory $2.
pack() {
  install -D -t archive/usr/bin "$2"/shoal{,d}
  install -D -t archive/etc/shoal "$here/../../scripts/packaging/shoald.toml"
  cp "$here/../../scripts/packaging/archive/install" archive/
  tar -cf "$1" archive
}

# Fails if machine $1 has a file, an interface, a table of rules or the group of shoal. The log, the file with the
# process ID and the mount point of the data belong to the stand-ins.
is_empty() {
  local left
  left=$(on "$1" 'find /etc /run /usr/local /var/cache -maxdepth 4 -name "shoal*" ! -name shoald.pid
    find /var/lib/shoal -mindepth 1 -maxdepth 1; find /usr/local/bin -name docker
    { ip -brief link; nft list tables; cat /etc/group; } | grep -E "shl-|shoal" || true')
  [ -z "$left" ] || { echo "n$1 still has: $left" && return 1; }
}

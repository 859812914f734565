# Finds out what this machine can do, before anything is built. Needs common.sh.
# shellcheck shell=bash disable=SC2154

KERNEL_MIN=5.12

# Puts cargo on the path, or fails. sudo resets the path, so the toolchain of the user who called it is used then.
need_toolchain() {
  local home
  command -v cargo >/dev/null || PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin
  if [ -n "${SUDO_USER:-}" ] && ! cargo --version >/dev/null 2>&1; then
    home=$(getent passwd "$SUDO_USER" | cut -d: -f6)
    if [ -x "$home/.cargo/bin/cargo" ]; then
      export PATH=$home/.cargo/bin:$PATH CARGO_HOME=$home/.cargo RUSTUP_HOME=$home/.rustup
      toolchain_owner=$SUDO_USER
    fi
  fi
  cargo --version >/dev/null 2>&1 || fail "needs the Rust toolchain: https://rustup.rs"
}

# Builds in the user's cache if the checkout, or the build in it, belongs to somebody else.
choose_target_dir() {
  local dir=$root/target
  [ -e "$dir" ] || dir=$root
  if [ -z "${CARGO_TARGET_DIR:-}" ] && [ ! -w "$dir" ]; then
    export CARGO_TARGET_DIR=${XDG_CACHE_HOME:-$HOME/.cache}/shoal/target
    echo "$dir is not writable, so the build goes to $CARGO_TARGET_DIR."
  fi
}

# Gives what root has built with a user's toolchain to that user, whose own builds would fail on it otherwise.
# The files of images keep their owners.
return_build_to_its_owner() {
  [ -n "${toolchain_owner:-}" ] || return 0
  find "$CARGO_HOME" "$root/target" -path "$root/target/images/buildah" -prune -o -user root \
    -exec chown --no-dereference "$toolchain_owner:" {} + 2>/dev/null || true
}

# Succeeds if a container's root file system can be mounted below the directory $1, and a program can run from it.
# That is not so on overlayfs, which most containers have for /tmp.
can_hold_containers() {
  local dir status=0
  dir=$(mktemp -d "$1/shoal-probe.XXXXXX" 2>/dev/null) || return 1
  # shellcheck disable=SC2016 # the inner shell fills in $0
  unshare --mount sh -ec '
    cd "$0"
    mkdir lower upper work root
    mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work root
    echo "#!/bin/sh" >lower/program
    chmod +x lower/program
    lower/program' "$dir" 2>/dev/null || status=1
  rm -rf "$dir"
  return $status
}

can_make_cgroups() {
  local parent=/sys/fs/cgroup
  [ -e $parent/cgroup.controllers ] || parent=$parent/pids
  mkdir "$parent/shoal-probe-$$" 2>/dev/null && rmdir "$parent/shoal-probe-$$"
}

# Sets 'obstacle' to the reason why containers cannot run here, or to nothing. If they can, TMPDIR can hold them.
# shellcheck disable=SC2034 # for the caller
find_obstacle() {
  local dir
  obstacle=''
  if [ "$(uname -s)" != Linux ] || ! printf '%s\n' $KERNEL_MIN "$(uname -r)" | sort --version-sort --check=quiet; then
    obstacle="that takes Linux $KERNEL_MIN or newer"
  elif [ "$(id -u)" != 0 ]; then
    obstacle='that takes root'
  elif ! command -v unshare >/dev/null; then
    obstacle="there is no unshare (Debian's package util-linux)"
  elif ! unshare --mount --net --uts --ipc --pid --fork --mount-proc true 2>/dev/null; then
    obstacle='root may not make namespaces and mounts here, as in a container without --privileged'
  elif ! can_make_cgroups; then
    obstacle='/sys/fs/cgroup is not writable'
  else
    for dir in "${TMPDIR:-/tmp}" /tmp /var/tmp /dev/shm; do
      if can_hold_containers "$dir"; then
        export TMPDIR=$dir
        return
      fi
    done
    obstacle='overlayfs cannot be mounted in /tmp; set TMPDIR to a directory on ext4, XFS or tmpfs'
  fi
}

# Says in one line that containers cannot run, and what is done instead. In CI, less than everything is a failure.
fall_back() {
  case ${CI:-false} in
    false | 0) echo "This machine cannot run containers: $obstacle. $1" ;;
    *) fail "this machine cannot run containers: $obstacle. As CI is set, nothing runs instead" ;;
  esac
}

has_ipv6_loopback() {
  grep -q ' lo$' /proc/net/if_inet6 2>/dev/null
}

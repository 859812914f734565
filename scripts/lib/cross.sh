# Builds and runs programs for another architecture or system.
# shellcheck shell=bash disable=SC2034,SC2154 # it shares its variables with common.sh and with its callers

# Installs Rust's standard library for the target $1, unless the toolchain has it.
need_target() {
  [ ! -d "$(rustc --print target-libdir --target "$1")" ] || return 0
  loudly "no standard library for $1: installing it with rustup"
  rustup target add "$1" >&2 || fail "install Rust's standard library for $1"
}

# Builds with Zig as the C compiler and linker. $1 is a target, which may end in a version of glibc, such as '.2.34'.
# Further arguments are flags for Cargo.
zigbuild() {
  need_target "${1%%.*}"
  need_python_packages target/tools/zig scripts/packaging/zig-requirements.txt
  # Zig's linker opens all object files at once, and macOS allows 256 by default.
  [ "$(ulimit -n)" = unlimited ] || [ "$(ulimit -n)" -ge 8192 ] || ulimit -S -n 8192 || true
  PATH=$PWD/target/tools/zig/bin:$PATH cargo zigbuild --locked --profile "$SHOAL_PROFILE" --target "$@" >&2
}

# Prints the directory in which Cargo puts the programs for the target $1.
cross_bin_dir() {
  local native
  native=$(bin_dir)
  echo "${native%/*}/$1/${native##*/}"
}

# Prints Debian's name for the architecture that 'uname -m' calls $1.
debian_architecture() {
  case $1 in
    x86_64) echo amd64 ;;
    aarch64) echo arm64 ;;
    *) fail "there are no packages for $1: choose x86_64 or aarch64" ;;
  esac
}

# Sets 'emulator' to the command that runs a program for the architecture $1, which is empty for this machine's own.
choose_emulator() {
  emulator=()
  [ "$1" != "$(uname -m)" ] || return 0
  need "qemu-$1" qemu-user
  emulator=("qemu-$1" -L "/usr/$1-linux-gnu")
}

# Lets Cargo and debhelper build for Linux on the architecture $1.
prepare_cross_build() {
  local architecture
  architecture=$(debian_architecture "$1")
  need_target "$1-unknown-linux-gnu"
  need "$1-linux-gnu-gcc" "gcc-${1/_/-}-linux-gnu"
  [ -e "/usr/$1-linux-gnu/lib/libc.so" ] || install_package "C library for $1" "libc6-dev-$architecture-cross"

  export "CARGO_TARGET_${1^^}_UNKNOWN_LINUX_GNU_LINKER=$1-linux-gnu-gcc"
  eval "$(CC=$1-linux-gnu-gcc dpkg-architecture --host-arch "$architecture" --print-set)"
}

# Prints the oldest glibc with which these programs run. For another architecture, dpkg would ask for this machine's own.
glibc_needed() {
  readelf --version-info "$@" | grep -oP 'Name: GLIBC_\K[0-9.]+' | sort --version-sort | tail -n 1
}

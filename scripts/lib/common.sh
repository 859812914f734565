# What the scripts share: notices, the installation of tools, and the build.
# shellcheck shell=bash

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)

# The versions with which the answers in tests/compat/swarm were recorded.
NEWEST_CLIENT=(docker-cli=29.5.2 docker-compose)

loudly() {
  printf '\n!!! %s\n' "$*" >&2
}

fail() {
  echo "${0##*/}: $*" >&2
  exit 1
}

# Installs the Debian package $2, because $1 is missing.
install_package() {
  if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
    fail "there is no $1: install it (Debian's package is $2)"
  fi
  loudly "no $1: installing the Debian package $2"
  local apt=(env DEBIAN_FRONTEND=noninteractive apt-get --quiet --quiet -o DPkg::Lock::Timeout=300 -o Dpkg::Use-Pty=0)
  "${apt[@]}" install --no-install-recommends "$2" >/dev/null 2>&1 ||
    { "${apt[@]}" update >&2 && "${apt[@]}" install --no-install-recommends "$2" >&2; }
}

# Installs the Debian package $2 unless the command $1 exists.
need() {
  command -v "$1" >/dev/null || install_package "$1" "$2"
}

need_venv() {
  python3 -c 'import ensurepip' 2>/dev/null || install_package "Python with venv" python3-venv
}

# Unpacks packages of Debian's development release into the directory $1. It has a list of packages of its own, so nothing
# of that release is installed.
unpack_from_sid() {
  local into=$PWD/$1 mirror apt package
  loudly "downloading ${*:2} from Debian's development release into $1"
  rm -rf "$into"
  mkdir -p "$into"/apt/{lists,cache/archives}/partial

  mirror=$(apt-cache policy | grep -oE 'https?://[^ ]+/debian ' | head -n 1) || true
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] ${mirror:-https://deb.debian.org/debian} sid main" >"$into/apt/sources.list"
  apt=(apt-get --quiet --quiet -o "Dir::Etc::SourceList=$into/apt/sources.list" -o Dir::Etc::SourceParts=-
    -o "Dir::State::Lists=$into/apt/lists" -o "Dir::Cache=$into/apt/cache" -o APT::Sandbox::User=root)
  (cd "$into/apt" && "${apt[@]}" update && "${apt[@]}" download "${@:2}") >&2

  for package in "$into"/apt/*.deb; do
    dpkg-deb --extract "$package" "$into"
  done
  rm -rf "$into/apt"
}

# Installs Docker's newest client and Compose into target/compat-client: conda-forge's with micromamba, else Debian's.
need_newest_client() {
  local client=target/compat-client
  if [ ! -x "$client/usr/bin/docker-compose" ] && command -v micromamba >/dev/null; then
    loudly "installing the newest client of Docker from conda-forge into $client"
    rm -rf "$client"
    micromamba create --quiet --yes --prefix "$PWD/$client/usr" --channel conda-forge "${NEWEST_CLIENT[@]}" >&2
  fi
  if [ ! -x "$client/usr/bin/docker-compose" ]; then
    unpack_from_sid "$client" docker-cli docker-compose
    ln -sf ../libexec/docker/cli-plugins/docker-compose "$client/usr/bin/docker-compose"
  fi
}

# Installs Debian's newest Docker Engine into target/newest-engine. It runs with this machine's runc.
need_newest_engine() {
  [ -x target/newest-engine/usr/sbin/dockerd ] || unpack_from_sid target/newest-engine containerd docker-cli docker.io
}

# Makes the virtual environment $1 with the packages of the file $2. Further arguments are flags for pip.
need_python_packages() {
  cmp -s "$2" "$1/requirements.txt" && return
  need_venv
  loudly "installing the packages of $2 from PyPI into $1"
  python3 -m venv --clear "$1"
  "$1/bin/pip" install --quiet --disable-pip-version-check "${@:3}" -r "$2" >&2
  cp "$2" "$1/requirements.txt"
}

# Installs the clients that are compared with Swarm.
need_compat_clients() {
  need_python_packages target/compat-venv tests/compat/requirements.txt --no-deps
  need_newest_client
}

# Unpacks the clients' own tests. They run against the clients in the virtual environment.
need_compat_suites() {
  local suites=target/compat-suites
  cmp -s tests/compat/suites.txt "$suites/suites.txt" && return
  loudly "downloading the clients' own tests from PyPI into $suites"
  rm -rf "$suites"
  mkdir -p "$suites"
  target/compat-venv/bin/pip download --quiet --no-deps --no-binary :all: --disable-pip-version-check \
    -d "$suites" -r tests/compat/suites.txt >&2
  tar -xzf "$suites"/docker-*.tar.gz -C "$suites" --wildcards '*/tests'
  tar -xzf "$suites"/aiodocker-*.tar.gz -C "$suites" --wildcards '*/tests' '*/pyproject.toml'
  tar -xzf "$suites"/ansible-*.tar.gz -C "$suites" --wildcards '*/community/docker' '*/community/crypto' \
    '*/community/library_inventory_filtering_v1'
  rm "$suites"/*.tar.gz
  cp tests/compat/suites.txt "$suites/"
}

workspace_version() {
  sed -n 's/^version = "\(.*\)"$/\1/p' "$root/Cargo.toml"
}

# Prints the directory in which Cargo puts the programs of the profile SHOAL_PROFILE.
bin_dir() {
  local profile=${SHOAL_PROFILE:-dev}
  [ "$profile" != dev ] || profile=debug
  (cd "$root" && mkdir -p "${CARGO_TARGET_DIR:-target}" && cd "${CARGO_TARGET_DIR:-target}" && echo "$(pwd -P)/$profile")
}

# Runs 'cargo build' with these flags, so that all scripts and the tests share what it has built.
# A first build takes minutes, so it names each package that it compiles, also through a pipe.
compile() {
  local flags=(--manifest-path "$root/Cargo.toml" --target-dir "$(dirname "$(bin_dir)")" --workspace)
  if [ "${SHOAL_PROFILE:-dev}" = dist ]; then
    # The daemon uses if-watch, which is also a C library. With LTO that changes the flags of all that if-watch uses.
    flags+=(--bin shoald)
  else
    flags+=(--features 'shoal-containers/testing,shoal-api/testing')
  fi
  cargo build --profile "${SHOAL_PROFILE:-dev}" "${flags[@]}" "$@" >&2
}

# The flags of Cargo for the decisions and the simulator with all their tests, which are slow without optimisation.
SIMULATOR=(--package shoal-control --package shoal-sim --features shoal-sim/long)

# Builds the optimised simulator, and prints its path.
build_simulator() {
  cargo build --manifest-path "$root/Cargo.toml" --target-dir "$(dirname "$(bin_dir)")" \
    --profile sim "${SIMULATOR[@]}" --bin sim >&2 &&
    echo "$(SHOAL_PROFILE=sim bin_dir)/sim"
}

# Builds these programs, unless SHOAL_BIN_DIR already says where they are.
need_programs() {
  [ -n "${SHOAL_BIN_DIR:-}" ] || SHOAL_BIN_DIR=$("$root/scripts/build" "$@")
  export SHOAL_BIN_DIR
}

# Runs a program that makes clusters. If it fails or is ended by a signal, a second run with --down removes them.
run_and_clean_up() {
  local process status=0
  # Commands in the background ignore an interrupt, so only this script gets it.
  "$@" &
  process=$!
  trap 'kill -TERM "$process" 2>/dev/null; wait "$process" || true' INT TERM HUP
  wait "$process" || status=$?
  trap - INT TERM HUP
  # Status 2 is a wrong command line.
  [ "$status" = 0 ] || [ "$status" = 2 ] || "$@" --down
  return "$status"
}

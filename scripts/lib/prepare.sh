# Installs and builds what tests need. prepare_SUBJECT does that for the folder or file SUBJECT in tests/tests/e2e.
#
# Tests would build images and released versions themselves, but beside others that have deadlines to meet.
# shellcheck shell=bash disable=SC2154

RUFF=ruff==0.17.8
CARGO_DENY_VERSION=0.19.0
BIOME=@biomejs/biome@2.6.13
TYPESCRIPT=typescript@7.1.2
LAST_RELEASE=22c19f4

need_ruff() {
  local venv=$PWD/target/tools/$RUFF
  if [ ! -x "$venv/bin/ruff" ]; then
    need_venv
    loudly "installing $RUFF from PyPI into target/tools"
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check "$RUFF"
  fi
}

# Prints the directory of the tools that check the script of the web page.
page_tools() {
  echo "$PWD/target/tools/${BIOME##*/}-$TYPESCRIPT"
}

need_page_tools() {
  if [ ! -x "$(page_tools)/node_modules/.bin/tsc" ]; then
    need npm npm
    loudly "installing $BIOME and $TYPESCRIPT from npm into target/tools"
    npm install --silent --no-audit --no-fund --prefix "$(page_tools)" "$BIOME" "$TYPESCRIPT"
  fi
}

# Debian has no package of actionlint, so it comes from conda-forge. Without micromamba it stays missing.
need_actionlint() {
  local prefix=$PWD/target/tools/actionlint
  PATH=$PATH:$prefix/bin
  if ! command -v actionlint >/dev/null && command -v micromamba >/dev/null; then
    loudly "installing actionlint from conda-forge into target/tools"
    micromamba create --quiet --yes --no-deps --prefix "$prefix" --channel conda-forge actionlint
  fi
}

# The same holds for sops.
need_sops() {
  local prefix=$PWD/target/tools/sops
  PATH=$PATH:$prefix/bin
  if ! command -v sops >/dev/null && command -v micromamba >/dev/null; then
    loudly "installing sops from conda-forge into target/tools"
    micromamba create --quiet --yes --no-deps --prefix "$prefix" --channel conda-forge go-sops
  fi
}

# conda-forge has cargo-deny prebuilt. Without micromamba it is compiled, which takes minutes.
need_cargo_deny() {
  local prefix=$PWD/target/tools/cargo-deny-$CARGO_DENY_VERSION
  PATH=$PATH:$prefix/bin
  if command -v cargo-deny >/dev/null; then
    return
  elif command -v micromamba >/dev/null; then
    loudly "installing cargo-deny from conda-forge into target/tools"
    micromamba create --quiet --yes --no-deps --prefix "$prefix" --channel conda-forge "cargo-deny=$CARGO_DENY_VERSION"
  else
    loudly "installing cargo-deny from crates.io into target/tools"
    cargo install --locked --root "$prefix" "cargo-deny@$CARGO_DENY_VERSION"
  fi
}

# Installs the Debian package $2 unless Debian's Python has the module $1.
need_python_module() {
  /usr/bin/python3 -c "import $1" 2>/dev/null || install_package "Python's module $1" "$2"
}

build_programs() {
  SHOAL_BIN_DIR=$(scripts/build --tests)
  export SHOAL_BIN_DIR
}

# Builds the packages, and lets the tests run the programs that are in them.
build_packages() {
  scripts/package --all
  SHOAL_BIN_DIR=$(bin_dir)
}

# Builds an image of Debian's packages, or of a Dockerfile in tests/images.
build_image() {
  if [ -d "tests/images/$1" ]; then
    need buildah buildah
    need mmdebstrap mmdebstrap
  fi
  stage "build the image $1" scripts/debian-image "$@"
}

# Installs the Python packages of the file $2 into target/images/$1, for the Python of the tutorial's image.
fetch_for_image() {
  local into=target/images/$1
  cmp -s "$2" "$into/requirements.txt" && return
  loudly "installing the packages of $2 from PyPI into $into"
  rm -rf "$into"
  # pip would leave these two backports out if this machine's Python is newer.
  target/backup-venv/bin/pip install --quiet --disable-pip-version-check --python-version 3.11 --only-binary :all: \
    --target "$into" -r "$2" async-timeout typing-extensions
  cp "$2" "$into/requirements.txt"
}

build_release() {
  stage "build release $1" scripts/build-release "$1"
}

# What every real node needs.
prepare_nodes() {
  need busybox busybox-static
  need ip iproute2
  need mkfs.ext4 e2fsprogs
  need mkfs.xfs xfsprogs
  need nft nftables
  need nsenter util-linux
  need ps procps
  need tini-static tini
  stage 'build the programs' build_programs
}

# Starts the engine of the docker driver's own tests.
start_engine() {
  need dockerd docker.io
  need musl-gcc musl-tools
  stage 'Docker Engine' scripts/engine up "$scratch/engine"
  export SHOAL_TEST_DOCKER_HOST=unix://$scratch/engine/docker.sock
}

# What scripts/vm needs.
prepare_emulator() {
  need mmdebstrap mmdebstrap
  need mkfs.ext4 e2fsprogs
  need qemu-system-x86_64 qemu-system-x86
}

# Prepares for the tests that the file $1 lists, each after the name of its binary.
prepare_for() {
  local subject
  prepare_nodes
  need dockerd docker.io # it has the client 'docker' too
  if grep -qE '::drivers (docker|odd_images|embedded::(names|firewalls))::' "$1"; then
    start_engine
  fi
  if grep -q '::e2e machine::the_archive_' "$1"; then
    prepare_archive
  fi
  while read -r subject <&3; do
    if declare -F "prepare_$subject" >/dev/null; then
      "prepare_$subject"
    fi
  done 3< <(sed -nE '/ machine::the_archive_/d; s/^shoal-tests::e2e ([a-z_]+)::.*/\1/p' "$1" | sort -u)
}

# The stories need less than all tests of their subjects.
prepare_stories() {
  prepare_nodes
  start_engine
  need docker-registry docker-registry
  need wireguard-go wireguard-go
  need curl curl
  need h2load nghttp2-client
  need pebble pebble
  prepare_tutorial
  build_release "$LAST_RELEASE"
}

# The stories of the archive need none of the packages that those of other machines have.
prepare_archive() {
  prepare_emulator
  XDG_CACHE_HOME=$PWD/target/cache CARGO_INSTALL_ROOT=target/cache SHOAL_PROFILE=${package_profile:-dev} \
    stage 'build the archive' scripts/install
}

prepare_backups() {
  need restic restic
  need_python_packages target/backup-venv tests/stacks/backup/requirements.txt
  prepare_databases
  build_image restic restic openssh-client curl jq
}

prepare_compat() {
  need musl-gcc musl-tools
  need_python_module yaml python3-yaml
  need_compat_clients
  need_compat_suites
  need_newest_engine
  need jq jq
  build_image busybox
  build_image curl curl
}

prepare_databases() {
  build_image databases postgresql-15 postgresql-client-15 redis-server redis-tools
}

prepare_https() {
  need curl curl
  need h2load nghttp2-client
  need haproxy haproxy
  need htpasswd apache2-utils
  need caddy caddy
  need knotd knot
  need knsupdate knot-dnsutils
  need_python_module aiohttp python3-aiohttp
  need_python_module socketio python3-socketio
  need openssl openssl
  need pebble pebble
  need_python_module websockets python3-websockets
  need_python_module grpc python3-grpcio
  need_python_module flask python3-flask
  need_python_module django python3-django
  need_python_module psycopg2 python3-psycopg2
  need_python_module rq python3-rq
  need nginx nginx-light
  need redis-server redis-server
  need pg_lsclusters postgresql
  need gunicorn gunicorn
  need chromedriver chromium-driver
  need git git
}

prepare_images() {
  need buildah buildah
  need docker-registry docker-registry
}

prepare_machine() {
  prepare_emulator
  need sshd openssh-server
  need sudo sudo
  need tcsh tcsh
  need journalctl systemd
  need curl curl
  need openssl openssl
  need_newest_client
  SHOAL_PROFILE=${package_profile:-dev} stage 'build the packages' build_packages
  build_release "$LAST_RELEASE"
}

prepare_manual() {
  need age-keygen age
  need_sops
  need htpasswd apache2-utils
  need knotd knot
  need knsupdate knot-dnsutils
  prepare_tutorial
  need journalctl systemd
  need psql postgresql-client
  build_image php php8.2-{cli,fpm} tzdata nginx nginx-common
  fetch_for_image django docs/examples/django/requirements.txt
  fetch_for_image aws-cli tests/manual/images/aws-cli/requirements.txt
  need_newest_client
  build_release "$LAST_RELEASE"
}

prepare_networks() {
  build_image prometheus
}

prepare_page() {
  need chromedriver chromium-driver
}

prepare_paths() {
  need wireguard-go wireguard-go
}

prepare_programs() {
  local recipe
  need curl curl
  need docker-registry docker-registry
  for recipe in tests/images/*; do
    build_image "${recipe##*/}"
  done
}

prepare_relays() {
  need docker-registry docker-registry
}

prepare_services() {
  prepare_databases
}

prepare_standby() {
  build_image standby postgresql-15 postgresql-client-15 mariadb-server-core mariadb-client-core sqlite3
}

prepare_tutorial() {
  need buildah buildah
  need curl curl
  need openssl openssl
  need pebble pebble
  need restic restic
  need sshd openssh-server
  need_python_packages target/backup-venv tests/stacks/backup/requirements.txt
  prepare_databases
  build_image tutorial python3{,.11}-minimal libpython3.11-{minimal,stdlib} python3-psycopg2 restic curl jq
}

prepare_upgrade() {
  prepare_databases
  build_release "$LAST_RELEASE"
}

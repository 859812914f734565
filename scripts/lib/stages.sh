# The stages of which the parts of scripts/test are made. They run one after the other, so none disturbs the deadlines of another.
#
# The caller sets 'scratch', a directory for the running part, 'current', its name, and 'counts', a file for the numbers of tests.
# shellcheck shell=bash disable=SC2154

RUFF=ruff==0.17.8
SLOWEST_SHOWN=5

# Functions with #[test] that are none: other tests start them as a process.
HELPERS='(test(=disk::tests::child_that_writes_until_killed) | test(=top::screen::tests::panics_with_the_screen_open))'

# Prints seconds as minutes and seconds.
clock() {
  printf '%d:%02d' $(($1 / 60)) $(($1 % 60))
}

# Runs a command under a headline, and prints its time.
stage() {
  local began=$SECONDS
  printf '\n=== %s: %s\n' "$current" "$1"
  "${@:2}"
  printf -- '--- %s: %s took %s\n' "$current" "$1" "$(clock $((SECONDS - began)))"
}

need_root() {
  [ "$(id -u)" = 0 ] || fail "'$current' needs root, as it starts containers; 'scripts/test quick' does not"
}

need_ruff() {
  local venv=$PWD/target/tools/$RUFF
  if [ ! -x "$venv/bin/ruff" ]; then
    need_venv
    loudly "installing $RUFF from PyPI into target/tools"
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check "$RUFF"
  fi
}

# Debian has no package of actionlint, so it comes from conda-forge.
need_actionlint() {
  local prefix=$PWD/target/tools/actionlint
  PATH=$PATH:$prefix/bin
  if ! command -v actionlint >/dev/null; then
    command -v micromamba >/dev/null || fail "there is no actionlint: install it, or micromamba"
    loudly "installing actionlint from conda-forge into target/tools"
    micromamba create --quiet --yes --no-deps --prefix "$prefix" --channel conda-forge actionlint
  fi
}

# Runs the checks that take seconds. Those whose tool is missing are left out with a notice.
check_style() {
  local ruff=target/tools/$RUFF/bin/ruff scripts
  stage rustfmt cargo fmt --all --check
  if command -v shellcheck >/dev/null; then
    mapfile -t scripts < <(grep -rlE '^#!.*\b(ba)?sh$|^# shellcheck shell=' .ci cli/src scripts tests/machine)
    stage shellcheck shellcheck "${scripts[@]}"
  else
    loudly "shell scripts were NOT checked: there is no shellcheck"
  fi
  if [ -x "$ruff" ]; then
    stage 'ruff format' "$ruff" format --quiet --diff
    stage 'ruff check' "$ruff" check --quiet
  else
    loudly "Python scripts were NOT checked: 'scripts/test lints' installs ruff"
  fi
}

check_clippy() {
  stage clippy cargo clippy --quiet "$@" --all-targets -- --deny warnings
}

check_advisories() {
  scripts/audit || { [ $? = 3 ] && loudly "advisories were NOT checked: this machine does not reach them"; }
}

build_tests() {
  if ! cargo nextest --version >/dev/null 2>&1; then
    loudly "no cargo-nextest: installing it"
    cargo install --locked cargo-nextest
  fi
  stage 'build the tests' compile --tests
}

# Runs tests, counts them, and prints the slowest. Passes are shown only where they are few and slow.
nextest() {
  local log=$scratch/nextest.log status=0 hidden='^ +PASS \[ +[0-9]\.'
  cargo nextest run --color never --cargo-quiet "$@" 2>&1 | tee "$log" | grep --line-buffered -vE "$hidden" || status=$?
  echo "The slowest:"
  sed -nE 's/^ +PASS \[ *([0-9.]+)s\] +(\([ 0-9/]+\) )?/\1 /p' "$log" | sort -rn |
    awk -v shown="$SLOWEST_SHOWN" 'NR <= shown { printf "%8.1f s  %s %s\n", $1, $2, $3 }'
  sed -nE 's/^ +Summary .* ([0-9]+) tests? run: ([0-9]+) passed.*/\1 \2/p' "$log" >>"$counts"
  return "$status"
}

# Runs the tests that the running part claims.
run_claimed() {
  stage tests nextest --workspace --run-ignored only -E "${filters[$current]}"
}

list_tests() {
  cargo nextest list --workspace --cargo-quiet --color never --message-format oneline "$@"
}

# Fails if an ignored test or the story of a machine is in no part, or if a central test is gone.
check_claims() {
  local found name
  found=$(list_tests --run-ignored only -E "not ($(printf '(%s) | ' "${filters[@]}") $HELPERS)")
  [ -z "$found" ] || fail "these tests are ignored, and no part in scripts/lib/parts.sh claims them:"$'\n'"$found"
  found=$(list_tests --run-ignored only -E "${filters[cluster]}")
  for name in "${CENTRAL[@]}"; do
    grep -q " $name\$" <<<"$found" || fail "CENTRAL in scripts/lib/parts.sh names $name, which is no test"
  done
  grep -rlxF '. ./steps.sh' tests/machine | while read -r name; do
    grep -q "^ *story ${name##*/} " scripts/lib/parts.sh || fail "no part in scripts/lib/parts.sh runs $name"
  done
}

build_programs() {
  SHOAL_BIN_DIR=$(scripts/build)
  export SHOAL_BIN_DIR
}

# Installs and builds what real nodes need.
prepare_labs() {
  need_root
  need ip iproute2
  need nsenter util-linux
  need nft nftables
  stage 'build the programs' build_programs
}

prepare_clusters() {
  need_root
  need busybox busybox-static
  need ps procps
  need tini-static tini
  build_tests
  prepare_labs
}

lab() {
  "$SHOAL_BIN_DIR/lab" --dir "$scratch/lab" "$@"
}

# Builds an image of Debian's packages. The tests would do that themselves, but beside each other.
build_image() {
  need_root
  need busybox busybox-static
  if [ -d "tests/images/$1" ]; then
    need buildah buildah
    need mmdebstrap mmdebstrap
  fi
  stage "build the image $1" scripts/debian-image "$@"
}

compare() {
  need_root
  need dockerd docker.io
  need busybox busybox-static
  need musl-gcc musl-tools
  need_venv
  prepare_labs
  stage 'beside Swarm' scripts/compat "$@"
}

build_package() {
  need_root
  need busybox busybox-static
  SHOAL_PROFILE=dev stage 'build the package' scripts/package "$@"
}

# Builds the client, the daemon and these tools as they are shipped, into the directory 'shipped'.
build_shipped() {
  need_root
  SHOAL_PROFILE=dist stage 'build as shipped' scripts/build shoal shoald "$@"
  # shellcheck disable=SC2034 # for the caller
  shipped=$(SHOAL_PROFILE=dist bin_dir)
}

# Runs a story of tests/machine in an emulated machine: story NAME [FLAG...] -- [FILE...]
story() {
  local name=$1 flags=()
  shift
  while [ "$1" != -- ]; do
    flags+=("$1")
    shift
  done
  stage "a machine: $name ${flags[*]}" scripts/vm "${flags[@]}" "tests/machine/$name" "${@:2}"
}

# Removes what the running part has left.
clean_up() {
  [ ! -e "$scratch/lab/lab.json" ] || lab down || loudly "the test cluster in $scratch/lab could not be removed"
  [ ! -d "$scratch/engine" ] || scripts/engine down "$scratch/engine" || loudly "the engine in $scratch could not be stopped"
  rm -rf --one-file-system "$scratch"
}

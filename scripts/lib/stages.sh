# The stages of which the parts of scripts/test are made. They run one after the other, so none disturbs the deadlines of another.
#
# The caller sets 'scratch', a directory for the running part, 'current', its name, 'counts', a file for the numbers of
# tests, and SHOAL_SKIPPED, a file with a line for each check that could not run. Tests add to that too.
# shellcheck shell=bash disable=SC2153,SC2154

SLOWEST_SHOWN=5

# The percentage of a core that a test cluster needs. With less, its daemons miss each other's heartbeats.
CLUSTER_CPU_PERCENT=55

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

# Counts a check as skipped: skip 'NAME: REASON'
skip() {
  echo "$1" >>"$SHOAL_SKIPPED"
}

# Runs the checks that take seconds. Those whose tool is missing are skipped.
check_style() {
  local ruff=target/tools/$RUFF/bin/ruff page=node/api/src/shoal/page/page.js scripts tools
  stage rustfmt cargo fmt --all --check
  stage 'rustfmt of the fuzz targets' rustfmt --edition 2024 --check tests/fuzz/src/bin/*.rs
  if command -v shellcheck >/dev/null; then
    mapfile -t scripts < <(grep -rlE '^#!.*\b(ba)?sh$|^# shellcheck shell=' .ci cli/src scripts tests/machine tests/manual)
    stage shellcheck shellcheck "${scripts[@]}"
  else
    skip "shellcheck: 'scripts/test lints' installs it"
  fi
  if [ -x "$ruff" ]; then
    stage 'ruff format' "$ruff" format --quiet --diff
    stage 'ruff check' "$ruff" check --quiet
  else
    skip "ruff: 'scripts/test lints' installs it"
  fi
  tools=$(page_tools)/node_modules/.bin
  if [ -x "$tools/tsc" ]; then
    stage biome "$tools/biome" ci --error-on-warnings --indent-style=space --line-width=120 "$page"
    stage tsc "$tools/tsc" --noEmit --allowJs --checkJs --strict --target esnext "$page"
  else
    skip "Biome and tsc: 'scripts/test lints' installs them"
  fi
}

check_advisories() {
  local status=0
  scripts/audit || status=$?
  [ $status = 3 ] || return $status
  skip "advisories: this machine does not reach their repository"
}

has_nextest() {
  cargo nextest --version >/dev/null 2>&1
}

need_nextest() {
  if ! has_nextest; then
    loudly "no cargo-nextest: installing it"
    cargo install --locked cargo-nextest
  fi
}

build_tests() {
  need_nextest
  stage 'build the tests' compile --tests
}

# Runs tests, counts them, and prints the slowest. Passes are shown only where they are few and slow.
nextest() {
  local log=$scratch/nextest.log status=0 hidden='^ +PASS \[ +[0-9]\.'
  "${as_user[@]}" cargo nextest run --color never "$@" 2>&1 | tee "$log" | grep --line-buffered -vE "$hidden" || status=$?
  echo "The slowest:"
  sed -nE 's/^ +PASS \[ *([0-9.]+)s\] +(\([ 0-9/]+\) )?/\1 /p' "$log" | sort -rn |
    awk -v shown="$SLOWEST_SHOWN" 'NR <= shown { printf "%8.1f s  %s %s\n", $1, $2, $3 }'
  sed -nE 's/^ +Summary .* ([0-9]+) tests? run: ([0-9]+) passed.*/\1 \2/p' "$log" >>"$counts"
  return "$status"
}

# Runs tests with Cargo alone, and counts them.
cargo_test() {
  local log=$scratch/cargo.log status=0
  cargo test --no-fail-fast "$@" -- --quiet 2>&1 | tee "$log" || status=$?
  sed -nE 's/^test result: .* ([0-9]+) passed; ([0-9]+) failed.*/\1 \2/p' "$log" | awk '{ print $1 + $2, $1 }' >>"$counts"
  return "$status"
}

# Prints the ignored tests that these flags of nextest select, each after the name of its binary.
list_ignored() {
  cargo nextest list --workspace --cargo-quiet --color never --message-format oneline --run-ignored only "$@"
}

# Prints the percentage of a core that two busy processes get together. Unlike the number of cores, that reflects a
# quota and the load of other programs.
available_cpu_percent() {
  local TIMEFORMAT=%P percent
  percent=$({ time {
    timeout 2 sh -c 'while :; do :; done' &
    timeout 2 sh -c 'while :; do :; done' &
    wait
  }; } 2>&1)
  echo "${percent%[.,]*}"
}

# Runs the ignored tests that these flags of nextest select. The profiles assume two free cores.
run_ignored() {
  local flags=("$@") percent clusters
  percent=$(available_cpu_percent)
  clusters=$((percent > CLUSTER_CPU_PERCENT ? percent / CLUSTER_CPU_PERCENT : 1))
  if [ "$clusters" -lt 3 ] && [ -z "${NEXTEST_TEST_THREADS:-}" ]; then
    loudly "only $percent% of a core is available, so the tests run $clusters at a time"
    flags+=(--test-threads "$clusters")
  fi

  if ! has_ipv6_loopback; then
    list_ignored "$@" | awk '/ipv6/ && !/::(e2e|drivers) / { print $2 ": this machine has no ::1" }' >>"$SHOAL_SKIPPED"
    mapfile -t -O ${#flags[@]} flags < <(echo -- && sed -n 's/^\(.*\): this machine has no ::1$/--skip\n\1/p' "$SHOAL_SKIPPED")
  fi
  stage tests nextest --workspace --run-ignored only "${flags[@]}"
}

# Prepares and runs the ignored tests that these flags of nextest select.
run_selected() {
  build_tests
  list_ignored "$@" >"$scratch/selected"
  prepare_for "$scratch/selected"
  run_ignored "$@"
}

# Fails unless each ignored test is in exactly one profile.
check_profiles() {
  local profile wrong
  list_ignored | sort >"$scratch/ignored"
  for profile in central stories "${SHARDS[@]}" proofs ungated; do
    list_ignored --profile "$profile"
  done | sort >"$scratch/in-profiles"
  wrong=$(comm -3 "$scratch/ignored" "$scratch/in-profiles")
  [ -z "$wrong" ] || fail "these tests are in no profile of .config/nextest.toml, or in two:"$'\n'"$wrong"
}

lab() {
  "$SHOAL_BIN_DIR/lab" --dir "$scratch/lab" "$@"
}

# Removes what the running part has left.
clean_up() {
  [ ! -e "$scratch/lab/lab.json" ] || lab down || loudly "the test cluster in $scratch/lab could not be removed"
  [ ! -d "$scratch/engine" ] || scripts/engine down "$scratch/engine" || loudly "the engine in $scratch could not be stopped"
  rm -rf --one-file-system "$scratch"
}

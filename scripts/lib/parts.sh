# The parts of scripts/test: those of the levels and shards, and names for the tests of one subject.
#
# The profiles in .config/nextest.toml say which tests a level or a shard has. A new test needs no entry here.
# shellcheck shell=bash disable=SC2034,SC2154 # it shares its variables with scripts/test and stages.sh

CI_PARTS=(lints unit simulation central stories)
SHARDS=(shard-{1..13})
UNPRIVILEGED=(quick lints unit unprivileged simulation proofs compose workflow crates models seeds seeds-large)

parts=()
as_user=()
declare -A about filters

# Declares a part: its name, what it does, and a filter of nextest for its tests. Without one, run_NAME runs.
part() {
  parts+=("$1")
  about[$1]=$2
  filters[$1]=${3:-}
}

# Prints the filter for the tests of tests/tests/e2e whose path matches the regular expression $1, without twins.
e2e() {
  echo "binary(e2e) & test(/$1/) - test(::twin::)"
}

# Declares the part that runs the folder or file of its name in tests/tests/e2e.
subject() {
  part "$1" "$2" "$(e2e "^$1::")"
}

# A newer Rust may have new lints, so here they are only shown.
run_quick() {
  local scope=(--workspace)
  [ -z "$package" ] || scope=(--package "$package")
  check_style
  stage clippy cargo clippy "${scope[@]}" --all-targets
  if ! has_nextest; then
    stage tests cargo_test "${scope[@]}"
  elif [ -z "$package" ]; then
    stage tests nextest --workspace --profile quick
  else
    stage tests nextest "${scope[@]}"
  fi
}

# The levels and shards.

part lints 'formatters, shellcheck, ruff, Biome, tsc and clippy'
run_lints() {
  need shellcheck shellcheck
  need_ruff
  need_page_tools
  check_style
  stage clippy cargo clippy --workspace --all-targets --features shoal-sim/long -- --deny warnings
}

part unit "what 'cargo test' runs: unit and property tests, and rules of the repository"
run_unit() {
  # In a user namespace root's files belong to an ordinary user, who has none of root's privileges.
  local as_user=(unshare --map-user=1000 --map-group=1000)
  if [ "$(id -u)" != 0 ] || ! "${as_user[@]}" true 2>/dev/null; then
    as_user=()
  fi
  build_tests
  stage 'each ignored test has a profile' check_profiles
  stage tests nextest --workspace
}

# It installs nothing. What it leaves out is listed first, so that a failure does not hide that.
part unprivileged "stands in for 'unit' and 'central' on a machine that cannot run containers"
run_unprivileged() {
  if has_nextest; then
    build_tests
    list_ignored --profile central | sed 's/^[^ ]* //; s/$/: needs containers/' >>"$SHOAL_SKIPPED"
    run_unit
  else
    cargo test --workspace -- --list --ignored | sed -n 's/: test$/: needs containers, or takes minutes/p' >>"$SHOAL_SKIPPED"
    stage tests cargo_test --workspace
  fi
}

part central 'real containers, and real clusters that keep the central promises'
run_central() {
  build_tests
  prepare_nodes
  run_ignored --profile central
}

part stories 'the tutorial, the install page, an upgrade, a promotion, ACME, a schedule, a relay, packet paths, Docker, chaos'
run_stories() {
  build_tests
  prepare_stories
  run_ignored --profile stories
}

part shard-1 'membership, containers, schedules and the web page'
run_shard-1() {
  run_selected --profile shard-1
}

part shard-2 'services, networks, links, relays and packet paths'
run_shard-2() {
  run_selected --profile shard-2
}

part shard-3 'HTTPS: routes, certificates, crowds and reboots'
run_shard-3() {
  run_selected --profile shard-3
}

part shard-4 'good and bad releases of sites and stacks'
run_shard-4() {
  run_selected --profile shard-4
}

part shard-5 'the manual, the dependencies and the workflows'
run_shard-5() {
  run_workflow
  run_crates
  run_selected --profile shard-5
}

part shard-6 'databases, standby copies, backups and chaos'
run_shard-6() {
  run_selected --profile shard-6
}

part shard-7 'images and Docker Engine'
run_shard-7() {
  run_selected --profile shard-7
  # This central test asks the engine too, now that one runs.
  run_ignored -E 'test(::docker_parity::)'
  scripts/engine down "$scratch/engine"
  run_docker-newest
}

part shard-8 'well-known programs'
run_shard-8() {
  run_selected --profile shard-8
}

part shard-9 'upgrades from the previous release, and the backups of all releases'
run_shard-9() {
  run_selected --profile shard-9
}

part shard-10 "Docker's clients"
run_shard-10() {
  run_selected --profile shard-10
}

part shard-11 'the optimised packages on emulated machines'
run_shard-11() {
  # A release is tested with the programs that users get.
  local package_profile=dist
  run_selected --profile shard-11
}

part shard-12 "'shoal machine' with the optimised programs"
run_shard-12() {
  local package_profile=dist
  run_selected --profile shard-12
}

part shard-13 "a checkout's optimised archive on emulated machines, and the proofs that checks of models can fail"
run_shard-13() {
  local package_profile=checkout
  run_selected --profile shard-13
  run_proofs
}

# Subjects. Their tests are all in a level or a shard.

part simulation 'all simulations and model checks, with optimised decisions'
run_simulation() {
  need_nextest
  stage tests nextest --cargo-profile sim "${SIMULATOR[@]}"
}

part proofs 'the proofs that the checks of models can fail'
run_proofs() {
  need_nextest
  stage proofs nextest --cargo-profile sim "${SIMULATOR[@]}" --profile proofs --run-ignored only
}

part embedded 'the embedded driver, and unit tests that need root'
run_embedded() {
  build_tests
  prepare_nodes
  run_ignored --profile central -E 'not binary(e2e)'
}

part cluster 'the central cluster tests'
run_cluster() {
  build_tests
  prepare_nodes
  run_ignored --profile central -E 'binary(e2e)'
}

subject smoke 'malformed requests, chaos and calls by name, with a fixed seed'
subject membership 'joining, roles, keys, lost nodes, disks and recovery'
subject services 'deployments, updates, drains, jobs and secrets'
subject containers 'exec, attach, logs, events, docker run, and what containers leave'
part https 'HTTP routes with real clients, and certificates from pebble' "($(e2e ^https::)) | test(/^acme::/)"
subject networks 'overlay networks, names and published ports'
subject links 'links that are far, lossy, narrow or behind NAT'
subject relays 'relays, gossip and new addresses'
subject paths 'packets by WireGuard and VXLAN, and their way back to the stream'
subject databases 'volumes that move, and PostgreSQL while machines fail'
subject standby 'standby copies of three databases while nodes are killed, full disks, frozen tasks'
subject schedules 'schedules, rebalancing and alerts'
subject backups "the manual's backups with restic to S3 and SFTP, and the way back"
subject manual "the commands of the manual's pages and their output, on machines in namespaces"
part tutorial 'the same for the tutorial alone' "$(e2e ^manual::story::tutorial)"
subject images 'registries, shared layers, pruning, and starts that fail'
subject page 'the web page in a browser'
part programs 'a dozen well-known programs outlive updates, reboots and drains' "$(e2e '^programs::[a-z_]+$')"
part program-clusters 'etcd, Galera and Alertmanager form clusters' "$(e2e ^programs::clusters::)"
part applications 'WordPress, Radicale and Prometheus keep their data through updates of their stacks' \
  "$(e2e ^programs::applications::)"
part upgrade 'upgrades from the previous release, in clusters and in an emulated machine' \
  "$(e2e '^upgrade::|^machine::the_package_upgrades')"
part docker 'the docker driver, and the embedded one beside Docker Engine' \
  '(binary(drivers) & test(/^(docker|odd_images|embedded::(names|firewalls))::/)) | test(::docker_parity::)'
part docker-newest "the docker driver and redeployments on Debian's newest engine, with containerd's image store"
run_docker-newest() {
  need dockerd docker.io # the newest one needs its dependencies too
  need_newest_engine
  local -x PATH=$PWD/target/newest-engine/usr/sbin:$PWD/target/newest-engine/usr/bin:$PATH SHOAL_IMAGE_STORE=containerd
  dockerd --version
  run_selected -E "test(=docker::the_docker_driver_conforms) | ($(e2e ^images::engine::))"
}

part compat "Docker's clients get Swarm's answers, with the docker driver" "$(e2e '^compat::commands.*docker_driver')"
part compat-embedded 'the same with the embedded driver' "$(e2e '^compat::(commands.*embedded|a_program_sees)')"
part compose-up 'what programs see under Compose and under shoal, GPUs included' "$(e2e '^compat::(compose_up|gpus)::')"
part compat-names 'names lead where they lead in Swarm' "$(e2e ^compat::names)"
part compat-standalone "Compose, and clients' own tests of containers" "$(e2e ^compat::standalone)"
part clients-embedded "clients' own tests end as with Swarm" "$(e2e ^compat::the_tests_of)"
part stacks '50 stack files deploy as with Swarm' "$(e2e ^compat::stack_files)"
part machine 'the life of the package on Debian 12, also under memory pressure' "$(e2e ^machine::.*debian_12)"
part machine-trixie 'the life of the package on Debian 13' "$(e2e ^machine::.*debian_13)"
part machine-kinds 'machines with firewalls, with Docker Engine, and with the other packages' "$(e2e ^machine::a_node_works)"
part machine-archive "a checkout's archive with needrestart, and in an LXC container" "$(e2e ^machine::the_archive_)"
part machine-wireguard "packet paths with the kernel's WireGuard" "$(e2e ^machine::.*wireguard)"
part setup "'shoal machine' and contexts, in namespaces and on a machine with systemd" "$(e2e ^machine::setup)"

part compose "'stack config' beside 'docker compose config', over our own files and generated ones"
run_compose() {
  need_newest_client
  need_python_module yaml python3-yaml
  build_tests
  SHOAL_BIN_DIR=$(bin_dir) run_ignored -E "$(e2e ^compat::stack_config)"
}

part workflow 'actionlint over the workflows of the forge'
run_workflow() {
  need shellcheck shellcheck
  need_actionlint
  if command -v actionlint >/dev/null; then
    stage actionlint actionlint
  else
    skip 'actionlint: install it, or micromamba'
  fi
}

part crates "licences, advisories, each program alone as 'cargo install' builds it, the fuzz targets, and rustdoc"
run_crates() {
  local program
  need_cargo_deny
  # For a crate whose manifest names no licence, such as rust-criu, cargo-deny checks the file LICENSE.
  stage licences cargo deny --locked check --allow no-license-field licenses
  stage advisories check_advisories
  # In a build of the workspace, a package also gets the features that only others ask for.
  for program in shoal-node shoal-cli; do
    stage "$program alone" cargo check --quiet --locked --package "$program"
  done
  stage 'the fuzz targets' scripts/fuzz --check
  # Links to private items help the readers of the code. The client is left out because its doc comments are its help text.
  RUSTDOCFLAGS="--deny warnings --allow rustdoc::private-intra-doc-links" \
    stage rustdoc cargo doc --quiet --workspace --exclude shoal-cli --no-deps --document-private-items
}

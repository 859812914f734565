# The parts of scripts/test: what each runs, how long that takes, and which changes choose it.
#
# To add a part, declare it with 'part' and write the function of its name, as run_NAME. A test that needs root or takes minutes
# has #[ignore] with the reason, and a part claims it with 'claims'. The part 'unit' fails for a test that none claims.
# shellcheck shell=bash disable=SC2034,SC2154 # it shares its variables with scripts/test and stages.sh

# What scripts/test runs without arguments, cheap things first.
USUAL=(lints unit simulation embedded cluster smoke)

parts=()
declare -A minutes about paths filters

# Declares a part: its name, its minutes on two cores after the build, what it does, and the paths whose changes choose it.
part() {
  parts+=("$1")
  minutes[$1]=$2
  about[$1]=$3
  paths[$1]=${*:4}
}

# Gives the last part the ignored tests that match a filter of nextest.
claims() {
  filters[${parts[-1]}]=$1
}

# Gives the last part the cluster tests of these modules in tests/tests/e2e, but those that need Docker Engine.
claims_modules() {
  local module
  claims "binary(e2e) & test(/^($(IFS='|' && echo "$*"))::/) - $WITH_ENGINE"
  for module; do
    paths[${parts[-1]}]+=" tests/tests/e2e/$module"
  done
}

WITH_ENGINE='test(/_on_(the_)?docker|_with_engines|without_a_service_join_networks$/)'
BESIDE_ENGINE='test(/^embedded::(names|firewalls)::/)'
SEARCHES='test(/each_rule_is_needed|without_a_restarted_voters_wait/)'
PURE='package(/^shoal-(protocol|control|identity|sim)$/)'
# Tests that take several seconds each. They are not ignored, so plain Cargo runs them, but 'scripts/test quick' does not.
SLOW='(package(shoal-sim) & test(/^(acme|clocks|rebalance|recovery|schedules|standby|stars|storms|updates|writes)::/))
  | test(/::(model|laws|faulty_disk|hostile|throughput)::|^moves::(standby::)?tests::|^tests::clock_skew::/)
  | test(/whatever_goes_wrong|addresses_spread_to_all_nodes|a_silent_peer_is_down|one_budget_limits_all/)'
DATABASES=(databases postgresql-15 postgresql-client-15 redis-server redis-tools)
STANDBY=(standby postgresql-15 postgresql-client-15 mariadb-server-core mariadb-client-core sqlite3)
OLDER_RELEASE=147022e

# The cluster tests of the central promises. Each is also in the part of its subject.
CENTRAL=(
  the_walk_on_the_embedded_driver
  disk::a_full_disk_refuses_writes_and_nothing_else
  drains::tasks_are_moved_and_scaled_away_without_loss
  durability::acknowledged_writes_survive_the_death_of_all
  durability::tasks_outlive_their_daemon
  deploy::a_stack_is_deployed_changed_and_removed_with_shoal_alone
  network_isolation::a_network_keeps_others_out
  exec::a_user_works_in_a_task_of_another_node
  failover::tasks_move_when_a_node_dies_and_requests_go_on
  failover::without_quorum_writes_are_refused_and_tasks_stay
  overlay::services_find_each_other_by_name
  pauses::a_holder_that_stood_still_changes_nothing
  ports::two_services_cannot_publish_one_port
  recovery::a_backup_begins_the_cluster_again
  recovery::one_manager_of_three_goes_on
  released::clusters_of_released_versions_go_on_with_all_that_they_had
  secrets::secrets_reach_the_tasks_that_use_them_and_nobody_else
  unauthorized::strangers_are_refused_and_leave_no_trace
  updates::a_failed_update_is_rolled_back
  volumes::a_volume_is_whole_on_one_node_whichever_dies
)

# The usual run.

part lints 5 'formatters, shellcheck, ruff and clippy'
run_lints() {
  need shellcheck shellcheck
  need_ruff
  check_style
  check_clippy --workspace
}

part unit 2 'unit and property tests, short simulations, rules of the repository'
run_unit() {
  build_tests
  stage 'each test has a part' check_claims
  stage 'short tests' nextest --workspace -E "not ($SLOW)"
}

part simulation 5 'longer simulations, models and other slow tests, with fixed seeds'
run_simulation() {
  build_tests
  stage 'slow tests' nextest --workspace -E "$SLOW"
}

part embedded 2 'the embedded driver with real containers, and unit tests that need root'
claims "(binary(drivers) & test(/^embedded::/) - $BESIDE_ENGINE) | (kind(lib) & package(/^shoal-(node|containers|images|network)$/) - $HELPERS)"
run_embedded() {
  prepare_clusters
  run_claimed
}

part cluster 5 'real clusters keep the central promises'
claims "binary(e2e) & ($(printf 'test(=%s) | ' "${CENTRAL[@]}") none())"
run_cluster() {
  prepare_clusters
  run_claimed
}

part smoke 2 'malformed requests, chaos and calls by name, with a fixed seed'
run_smoke() {
  prepare_labs
  stage 'malformed requests' lab fuzz --seed "${SHOAL_SEED:-1}" --for 30s
  stage 'five nodes' lab up 5
  for fault in kill cut pause churn; do
    stage "chaos: $fault" lab chaos "$fault" --seed "${SHOAL_SEED:-1}" --for 10s
  done
  stage 'calls by name' lab calls --seed "${SHOAL_SEED:-1}" --for 20s --services 10 --rate 100
}

# Real clusters with the embedded driver, by subject. Debian's package of the client 'docker' has the engine, too.

part membership 10 'real clusters: joining, roles, keys, lost nodes, disks and recovery' \
  node/identity node/src/{disk,discovery,gossip,runtime,transport} node/control/src/{core,lease,view}
claims_modules clocks disk durability failover keys leave autolock readmission pauses recovery rejoin released roles star cpu_starvation \
  unauthorized tcp boot
run_membership() {
  need docker docker.io
  run_cluster
}

part services 12 'real clusters: deployments, updates, drains, jobs and secrets' \
  cli/{compose,src/commands,src/progress} node/src/agent node/control/src/{orchestrator,scheduler,task,updater}
claims_modules deploy drains health jobs moves placement run secrets stack successors silent_failures updates
run_services() {
  need docker docker.io
  build_image "${DATABASES[@]}"
  run_cluster
}

part containers 12 'real clusters: exec, attach, logs, events, docker run, and what containers leave' \
  cli/src/top node/api node/containers/src/embedded
claims_modules attach container_ops events exec leftovers logs noisy_neighbour short_names standalone top
run_containers() {
  need docker docker.io
  run_cluster
}

part https 12 'real clusters: HTTP routes with real clients, and certificates from pebble' \
  node/proxy node/src/{certificates,ingress,runtime/https} {node/control,protocol}/src/http tests/front_door
claims_modules front_door
claims "(${filters[https]}) | test(/^acme::hundreds_of_names/)"
run_https() {
  need curl curl
  need h2load nghttp2-client
  need haproxy haproxy
  need openssl openssl
  need pebble pebble
  /usr/bin/python3 -c 'import websockets' 2>/dev/null || install_package "Python's websockets" python3-websockets
  /usr/bin/python3 -c 'import grpc' 2>/dev/null || install_package "Python's gRPC" python3-grpcio
  run_cluster
}

part networks 12 'real clusters: overlay networks, names and published ports' \
  node/network node/src/{ingress,transport} node/control/src/{allocator,overlay}
claims_modules attachable connections network_isolation ipv6 overlay ports prometheus proxy reach udp slow_clients
run_networks() {
  need docker docker.io
  build_image prometheus
  run_cluster
}

part links 10 'real clusters: links that are far, lossy, narrow or behind NAT' \
  node/src/transport node/control/src/{lease,view} tests/src/{lab/,traffic,wan}
claims_modules links switch
run_links() {
  run_cluster
}

part relays 20 'real clusters: relays, gossip and new addresses' \
  node/src/{gossip,transport,runtime/member/link_state} node/control/src/{dialer,links}
claims_modules relays
run_relays() {
  need docker-registry docker-registry
  stage 'build release e5d2c459' scripts/build-release e5d2c459
  run_cluster
}

part paths 18 'real clusters: packets by WireGuard and VXLAN, and their way back to the stream' \
  node/network/src/overlay node/control/src/overlay/paths tests/src/packet_path
claims_modules packet_paths
run_paths() {
  need wireguard-go wireguard-go
  stage 'build release e5d2c459' scripts/build-release e5d2c459
  run_cluster
}

part databases 10 'real clusters: volumes that move, and PostgreSQL while machines fail' \
  node/containers/src/{moves,embedded/volumes,embedded/storage/volumes} node/control/src/orchestrator tests/src/database tests/stacks/database
claims_modules database volumes
run_databases() {
  build_image "${DATABASES[@]}"
  run_cluster
}

part standby 15 'real clusters: standby copies of three databases while nodes are killed, full disks, frozen tasks' \
  node/containers/src/moves node/control/src/standby node/images/src/archive/pack tests/src/standby tests/stacks/database
claims_modules standby
run_standby() {
  build_image "${STANDBY[@]}"
  SHOAL_ROUNDS=${SHOAL_ROUNDS:-10} run_cluster
}

part schedules 5 'real clusters: schedules, rebalancing and alerts' \
  node/control/src/{alerts,findings,rebalance,schedule} node/src/runtime/alerts protocol/src/spec/schedule
claims_modules alerts rebalance schedules
run_schedules() {
  run_cluster
}

part backups 5 "the manual's backups with restic to S3 and SFTP, and the way back" docs/backup tests/stacks/backup
claims_modules backups
run_backups() {
  need_backup_tools
  build_image "${DATABASES[@]}"
  build_image restic restic openssh-client curl jq
  run_cluster
}

need_backup_tools() {
  local venv=target/backup-venv
  need restic restic
  if ! cmp -s tests/stacks/backup/requirements.txt "$venv/requirements.txt"; then
    need_venv
    loudly "installing an S3 and an SFTP server from PyPI into $venv"
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check -r tests/stacks/backup/requirements.txt
    cp tests/stacks/backup/requirements.txt "$venv/"
  fi
}

part tutorial 6 'the commands of the tutorial and their output, on three machines in namespaces' \
  docs/{backup,tutorial} tests/machine/{namespaces,tutorial} cli/src/commands/{machine,stack,volume}
run_tutorial() {
  prepare_labs
  need buildah buildah
  need curl curl
  need openssl openssl
  need pebble pebble
  need sshd openssh-server
  need_backup_tools
  build_image "${DATABASES[@]}"
  build_image tutorial python3{,.11}-minimal libpython3.11-{minimal,stdlib} python3-psycopg2 restic curl jq
  stage 'the tutorial' timeout 1200 tests/machine/tutorial/run
}

part images 15 'real clusters: registries, shared layers, pruning, and starts that fail' \
  node/images cli/src/commands/stack/build
claims_modules build images start_failures registry image_transfer
run_images() {
  need buildah buildah
  need docker-registry docker-registry
  run_cluster
}

part page 2 'the web page in a browser' node/api/src/shoal/page tests/src/browser
claims_modules page
run_page() {
  need chromedriver chromium-driver
  run_cluster
}

part programs 25 'a dozen well-known programs outlive updates, reboots and drains' tests/images
claims_modules programs
run_programs() {
  need docker-registry docker-registry
  for recipe in tests/images/*; do
    build_image "${recipe##*/}"
  done
  run_cluster
}

part program-clusters 20 'etcd, Galera and Alertmanager form clusters, with both drivers' \
  tests/images/{alertmanager,etcd,galera} tests/tests/e2e/clusters
claims 'binary(e2e) & test(/^clusters::/)'
run_program-clusters() {
  need dockerd docker.io
  for recipe in alertmanager etcd galera; do
    build_image "$recipe"
  done
  run_cluster
}

part upgrade 30 'upgrades from released versions, in clusters and in an emulated machine' \
  protocol/src node/src/disk tests/released tests/machine/upgrade
claims_modules upgrades
run_upgrade() {
  prepare_clusters
  build_image "${DATABASES[@]}"
  stage 'build release c7ddfca' scripts/build-release c7ddfca
  stage 'build release e5d2c459' scripts/build-release e5d2c459
  stage "build release $OLDER_RELEASE" scripts/build-release "$OLDER_RELEASE"
  run_claimed
  build_package
  story upgrade -- target/package/shoal_*.deb "target/released/$OLDER_RELEASE"/shoal{,d,d.service}
}

part soak 30 'half an hour of deployments, jobs and clients that vanish, in which nothing grows' tests/src/footprint
claims_modules soak
run_soak() {
  prepare_clusters
  stage tests nextest --workspace --run-ignored only --success-output final -E "${filters[soak]}"
}

# With Docker Engine.

part docker 8 'the docker driver, and the embedded one beside Docker Engine' \
  node/containers/src/{conformance,docker,driver} node/tests/drivers
claims "binary(drivers) & (test(/^(docker|odd_images)::/) | $BESIDE_ENGINE)"
run_docker() {
  need dockerd docker.io
  need musl-gcc musl-tools
  prepare_clusters
  stage 'Docker Engine' scripts/engine up "$scratch/engine"
  export SHOAL_TEST_DOCKER_HOST=unix://$scratch/engine/docker.sock
  run_claimed
  stage 'pulls beside the engine' nextest --workspace --run-ignored all pulls_have_the_same_results_as_with_docker
}

part docker-clusters 25 'real clusters with the docker driver' node/containers/src/docker tests/tests/e2e/import
claims "binary(e2e) & $WITH_ENGINE - test(/^(clusters|programs)::/)"
run_docker-clusters() {
  need dockerd docker.io
  need docker-registry docker-registry
  build_image "${DATABASES[@]}"
  build_image "${STANDBY[@]}"
  build_image prometheus
  run_cluster
}

part docker-programs 25 'a dozen well-known programs with the docker driver' tests/images
claims "binary(e2e) & test(/^programs::/) & $WITH_ENGINE"
run_docker-programs() {
  need dockerd docker.io
  run_programs
}

# Docker's clients get the same from shoal as from a real Swarm.

API=(node/api protocol/src/docker_api tests/compat tests/src/bin/compat)

part compat 18 "Docker's clients beside Swarm, with the docker driver" "${API[@]}"
run_compat() {
  compare --driver docker
}

part compat-embedded 18 "Docker's clients beside Swarm, with the embedded driver" "${API[@]}"
run_compat-embedded() {
  compare --driver embedded
}

part compat-names 10 'what names lead to, beside Swarm' node/network/src/overlay/dns tests/compat/names.py
run_compat-names() {
  compare names
}

part compat-standalone 10 "Compose, and clients' own tests of containers, beside Docker Engine" \
  node/containers/src/embedded/standalone "${API[@]}"
run_compat-standalone() {
  compare --driver embedded "$PWD/tests/compat/95-standalone.steps"
}

part clients 25 "all of clients' own tests beside Swarm, with the docker driver" tests/compat/suite
run_clients() {
  SHOAL_COMPAT_WHOLE=1 compare --driver docker 9-swarm tests
}

part clients-embedded 25 "all of clients' own tests beside Swarm, with the embedded driver" tests/compat/suite
run_clients-embedded() {
  SHOAL_COMPAT_WHOLE=1 compare --driver embedded 9-swarm tests
}

part compose 2 "'stack config' beside 'docker compose config', over our own files and generated ones" \
  cli/compose protocol/src/words.rs tests/{compose,stacks}
run_compose() {
  need_newest_client
  /usr/bin/python3 -c 'import yaml' 2>/dev/null || install_package PyYAML python3-yaml
  stage build compile --bin shoal
  stage 'beside Compose' /usr/bin/python3 tests/compose/compare.py --seed "${SHOAL_SEED:-1}" \
    "$(bin_dir)/shoal" target/compat-client/usr/bin/docker-compose
}

part stacks 25 '50 stack files beside Swarm' cli/compose tests/stacks tests/compat/stacks.py
run_stacks() {
  SHOAL_COMPAT_WHOLE=1 compare 9-swarm stacks
}

# Emulated machines with their own kernel, systemd, control groups v2 and AppArmor.

MACHINE=(docs/shoal{d,-containers}.service scripts/{deb,package,vm} node/containers/src/embedded/{cgroup,prepare/confinement})

part machine 10 'the life of the package on Debian 12' "${MACHINE[@]}" tests/machine/life
run_machine() {
  build_package
  story life --timeout 1500 -- target/package/shoal_*.deb
}

part machine-trixie 10 'the life of the package on Debian 13' "${MACHINE[@]}" tests/machine/life
run_machine-trixie() {
  build_package
  story life --release trixie --timeout 1500 -- target/package/shoal_*.deb
}

part machine-kinds 25 'machines with firewalls, with Docker Engine, and with the other packages' \
  "${MACHINE[@]}" scripts/{archive,rpm} tests/machine/{containers,firewalls,packages}
run_machine-kinds() {
  build_package --all
  story firewalls --with firewalld,iptables,ufw --timeout 1200 -- target/package/shoal_*.deb
  story containers --with docker.io,iptables,python3 -- target/package/shoal_*.deb
  story packages --with rpm -- target/package/shoal-*.{rpm,tar.gz}
}

part setup 20 "'shoal machine' and contexts, in namespaces and on a machine with systemd" \
  cli/src/{client,context,commands/context,commands/machine} scripts/{archive,deb} tests/machine/{namespaces,setup}
run_setup() {
  prepare_labs
  need sshd openssh-server
  need sudo sudo
  need pgrep procps
  need_newest_client
  build_package
  stage 'build release e5d2c459' scripts/build-release e5d2c459
  stage 'five machines' timeout 1200 tests/machine/setup target/released/e5d2c459 target/compat-client/usr/bin/docker
  story setup-systemd --with openssh-server,sudo,ufw --timeout 1200 -- target/package/shoal_*.deb
}

# Several daemons share the emulated processor in the next four, so they run the programs as they are shipped.

part machine-demo 20 'the demo on Debian 12 and 13, built as shipped' tests/machine/demo tests/src/walk.rs
run_machine-demo() {
  build_shipped lab
  for release in bookworm trixie; do
    story demo --release "$release" -- "$shipped"/{lab,shoal,shoald} target/demo/whoami.tar
  done
}

part machine-wireguard 30 "the kernel's WireGuard: paths, and speed beside Swarm" tests/machine/wireguard node/network/src/overlay/paths/wireguard
run_machine-wireguard() {
  build_tests
  build_shipped bench
  cp "$(cargo nextest list --workspace --list-type binaries-only --message-format json | grep -o '/[^"]*/deps/e2e-[0-9a-f]*')" "$scratch/e2e"
  tar --absolute-names -cf "$scratch/repository.tar" "$PWD"/{scripts/engine,target/demo/whoami.tar}
  story wireguard --with docker.io,haproxy,iptables,wrk --timeout 2400 -- "$shipped"/{bench,shoal,shoald} "$scratch"/{e2e,repository.tar}
}

part beside-swarm 30 'who reaches whom beside Swarm with ip_vs, with the docker driver' tests/machine/beside-swarm tests/compat/reach.py
run_beside-swarm() {
  compare_in_machine docker
}

part beside-swarm-embedded 30 'the same with the embedded driver' tests/machine/beside-swarm tests/compat/reach.py
run_beside-swarm-embedded() {
  compare_in_machine embedded
}

compare_in_machine() {
  build_shipped compat
  echo "$1" >"$scratch/driver"
  tar --absolute-names -cf "$scratch/repository.tar" "$PWD"/{scripts/engine,tests/compat,tests/machine/beside-swarm.steps,target/demo/whoami.tar}
  story beside-swarm --with docker.io,iptables,python3 --timeout 5400 -- "$shipped"/{compat,shoal,shoald} "$scratch"/{repository.tar,driver}
}

# Searches with new seeds. Most go on for SHOAL_MINUTES.

SEARCH_MINUTES=${SHOAL_MINUTES:-10}
DECISIONS=(node/control tests/sim)

# Prints a share of the time of a search in seconds: one of $1.
share() {
  echo $((SEARCH_MINUTES * 60 / $1))
}

new_seed() {
  echo "${SHOAL_SEED:-$((RANDOM * 32768 + RANDOM))}"
}

part models 15 'proofs that the checks can fail, and new cases for the properties' "${DECISIONS[@]}" protocol/src
claims "$SEARCHES"
run_models() {
  build_tests
  run_claimed
  PROPTEST_RNG_SEED=$(new_seed)
  echo "replay: SHOAL_SEED=$PROPTEST_RNG_SEED scripts/test models"
  SHOAL_MORE_SEEDS=1 stage 'all decisions' nextest --workspace -E "$PURE"
  PROPTEST_CASES=20000 stage '20,000 cases for each property of plans' nextest --workspace orchestrator::
}

part seeds "$SEARCH_MINUTES" 'simulated clusters with new seeds' "${DECISIONS[@]}"
run_seeds() {
  stage build compile --bin sim
  for scenario in rivals storm cuts upgrades clocks; do
    stage "$scenario" "$(bin_dir)/sim" "$(new_seed)" --scenario "$scenario" --seconds "$(share 5)"
  done
}

part seeds-large $((SEARCH_MINUTES + 5)) 'the same with 40 to 300 nodes' "${DECISIONS[@]}"
run_seeds-large() {
  stage build compile --bin sim
  for scenario in storm outage; do
    stage "$scenario" "$(bin_dir)/sim" "$(new_seed)" --scenario "$scenario" --seconds "$(share 2)" --nodes 40 --up-to 300
  done
}

part chaos $((SEARCH_MINUTES + 1)) 'malformed requests and faults in a real cluster, with new seeds' \
  node/{api,control} node/src/{ingress,runtime,transport} tests/src/bin/lab/{chaos,fuzz}
run_chaos() {
  prepare_labs
  stage 'malformed requests' lab fuzz --seed "$(new_seed)" --for "$(share 5)s"
  stage 'five nodes' lab up 5
  for fault in kill cut pause churn; do
    stage "$fault" lab chaos "$fault" --seed "$(new_seed)" --for "$(share 5)s"
  done
}

part calls $((SEARCH_MINUTES + 2)) 'services call each other during faults, in a mesh and in a star' \
  node/{control,network} node/src/{ingress,transport} tests/src/bin/lab/calls
run_calls() {
  prepare_labs
  stage 'five nodes' lab up 5
  stage 'in a mesh' lab calls --seed "$(new_seed)" --for "$(share 2)s"
  stage 'five nodes' lab up 5 --mesh-limit 3
  stage 'in a star' lab calls --seed "$(new_seed)" --for "$(share 2)s"
}

part rivals $((SEARCH_MINUTES + 2)) 'clients compete for the same objects during faults, with 3 and 5 managers' \
  node/control/src/{catalog,core,lease,store} node/src/{disk,transport} tests/src/bin/lab/rivals
run_rivals() {
  prepare_labs
  for managers in 3 5; do
    stage "$managers managers" lab up "$managers" --managers "$managers"
    stage 'writes of lists' lab rivals --seed "$(new_seed)" --for "$(share 4)s"
    stage "$managers managers" lab up "$managers" --managers "$managers"
    stage 'writes of equal texts' lab rivals --seed "$(new_seed)" --for "$(share 4)s" --equal
  done
}

part workflow 1 'actionlint over the workflow for releases' .github/workflows
run_workflow() {
  need shellcheck shellcheck
  need_actionlint
  stage actionlint actionlint
}

part crates 8 "advisories, each program alone as 'cargo install' builds it, and rustdoc" Cargo.toml Cargo.lock {cli,node}/Cargo.toml
run_crates() {
  stage advisories check_advisories
  # In a build of the workspace, a package also gets the features that only others ask for.
  for program in shoal-node shoal-cli; do
    stage "$program alone" cargo check --quiet --locked --package "$program"
  done
  # Links to private items help the readers of the code. The client is left out because its doc comments are its help text.
  RUSTDOCFLAGS="--deny warnings --allow rustdoc::private-intra-doc-links" \
    stage rustdoc cargo doc --quiet --workspace --exclude shoal-cli --no-deps --document-private-items
}

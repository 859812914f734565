# The parts of scripts/test that are tools and no gates: searches with new seeds, the soak, twins of cluster tests with
# the docker driver, and what needs a real Swarm or the optimised build in an emulated machine.
# shellcheck shell=bash disable=SC2034,SC2154

part docker-clusters 'tool: cluster tests once more with the docker driver' \
  'binary(e2e) & test(/::(twin|docker)::|^walk::story::/) - test(/^programs::/)'
part docker-programs 'tool: the well-known programs with the docker driver' 'binary(e2e) & test(/^programs::.*twin::/)'

part clients "tool: clients' own tests with the docker driver"
run_clients() {
  prepare_nodes
  need dockerd docker.io
  need musl-gcc musl-tools
  SHOAL_COMPAT_WHOLE=1 stage 'beside Swarm' scripts/compat --driver docker 9-swarm tests
}

part soak 'tool: half an hour of deployments, jobs and clients that vanish, in which nothing grows'
run_soak() {
  build_tests
  prepare_nodes
  run_ignored --success-output final -E "$(e2e ^soak::)"
}

# Builds the client, the daemon and these tools as they are shipped, into the directory 'shipped'.
build_shipped() {
  SHOAL_PROFILE=dist stage 'build as shipped' scripts/build shoal shoald "$@"
  shipped=$(SHOAL_PROFILE=dist bin_dir)
}

part machine-demo 'tool: the demo on Debian 12 and 13, built as shipped'
run_machine-demo() {
  local release
  build_shipped lab
  for release in bookworm trixie; do
    stage "$release" scripts/vm --release "$release" tests/machine/demo "$shipped"/{lab,shoal,shoald} target/demo/whoami.tar
  done
}

part wireguard-speed "tool: the speed of the kernel's WireGuard beside Swarm, built as shipped"
run_wireguard-speed() {
  build_shipped bench
  tar --absolute-names -cf "$scratch/repository.tar" "$PWD"/{scripts/engine,target/demo/whoami.tar}
  stage 'a machine' scripts/vm --with docker.io,haproxy,iptables,wireguard-go,wireguard-tools,wrk --timeout 2400 tests/machine/wireguard-speed \
    "$shipped"/{bench,shoal,shoald} "$scratch/repository.tar"
}

part beside-swarm 'tool: who reaches whom beside Swarm with ip_vs, with the docker driver'
run_beside-swarm() {
  compare_in_machine docker
}

part beside-swarm-embedded 'tool: the same with the embedded driver'
run_beside-swarm-embedded() {
  compare_in_machine embedded
}

compare_in_machine() {
  build_shipped compat
  echo "$1" >"$scratch/driver"
  tar --absolute-names -cf "$scratch/repository.tar" "$PWD"/{scripts/engine,tests/compat,tests/machine/beside-swarm.steps,target/demo/whoami.tar}
  stage 'a machine' scripts/vm --with docker.io,iptables,python3 --timeout 5400 tests/machine/beside-swarm \
    "$shipped"/{compat,shoal,shoald} "$scratch"/{repository.tar,driver}
}

# Searches with new seeds. Most continue for SHOAL_MINUTES.

SEARCH_MINUTES=${SHOAL_MINUTES:-10}

# Prints a share of the time of a search in seconds: one of $1.
share() {
  echo $((SEARCH_MINUTES * 60 / $1))
}

new_seed() {
  echo "${SHOAL_SEED:-$((RANDOM * 32768 + RANDOM))}"
}

part models 'tool: proofs that the checks can fail, and new cases for the properties'
run_models() {
  local pure=(--cargo-profile sim "${SIMULATOR[@]}" --package=shoal-{protocol,identity})
  run_proofs
  PROPTEST_RNG_SEED=$(new_seed)
  export PROPTEST_RNG_SEED
  echo "replay: SHOAL_SEED=$PROPTEST_RNG_SEED scripts/test models"
  SHOAL_MORE_SEEDS=1 stage 'all decisions' nextest "${pure[@]}"
  PROPTEST_CASES=20000 stage '20,000 cases for each property of plans' nextest "${pure[@]}" orchestrator::
}

part seeds 'tool: simulated clusters with new seeds'
run_seeds() {
  local simulator
  simulator=$(build_simulator)
  for scenario in combined interruptions stacks rivals storm cuts upgrades clocks operator; do
    stage "$scenario" "$simulator" "$(new_seed)" --scenario "$scenario" --seconds "$(share 7)"
  done
}

part seeds-large 'tool: the same with 40 to 300 nodes'
run_seeds-large() {
  local simulator
  simulator=$(build_simulator)
  for scenario in storm outage; do
    stage "$scenario" "$simulator" "$(new_seed)" --scenario "$scenario" --seconds "$(share 2)" --nodes 40 --up-to 300
  done
}

part chaos 'tool: malformed requests and faults in a real cluster, with new seeds'
run_chaos() {
  prepare_nodes
  stage 'malformed requests' lab fuzz --seed "$(new_seed)" --for "$(share 5)s"
  stage 'five peers' lab up 5 --peers
  for fault in kill cut pause churn; do
    stage "$fault" lab chaos "$fault" --seed "$(new_seed)" --for "$(share 5)s"
  done
}

part calls 'tool: services call each other during faults, in a mesh and in a star'
run_calls() {
  prepare_nodes
  stage 'five nodes' lab up 5
  stage 'in a mesh' lab calls --seed "$(new_seed)" --for "$(share 2)s"
  stage 'five nodes' lab up 5 --mesh-limit 3
  stage 'in a star' lab calls --seed "$(new_seed)" --for "$(share 2)s"
}

part rivals 'tool: clients compete for the same objects during faults, with 3 and 5 managers'
run_rivals() {
  prepare_nodes
  for managers in 3 5; do
    stage "$managers managers" lab up "$managers" --managers "$managers"
    stage 'writes of lists' lab rivals --seed "$(new_seed)" --for "$(share 4)s"
    stage "$managers managers" lab up "$managers" --managers "$managers"
    stage 'writes of equal texts' lab rivals --seed "$(new_seed)" --for "$(share 4)s" --equal
  done
}

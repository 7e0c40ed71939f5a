# shellcheck shell=bash
# The parts of `hack/test --release`, which sources this file and describes them in its help. The part `a-b` is the function
# `run_part_a_b`. A part builds what it needs before its tests start, so it can run alone.

PARTS=(old-agent kube-crate nodes search compare-api compare-controllers compare-ingress installers x86-cards builds under-load
  pi-cards release container)

# Filters of nextest for the ignored tests that no part runs directly.
# `hack/test --ci` runs these tests.
CI_CARD_TESTS='package(qemu) & test(/::x86_smoke_/)'
# These tests need a card's kernel. tests/qemu/tests/cgroup_v2.rs runs them in a guest, in the part x86-cards.
GUEST_TESTS='(binary_id(network::as_root) & test(/^encryption::/)) + (package(local-volumes) & test(/^storage::tests::as_root::/))'
# These tests need an earlier release, a signed release, a selection or Raspberry Pi's archive. CONTRIBUTING.md says who runs them.
TESTS_WITH_INPUT='package(qemu) & test(/::(old_card|selected)_|^raspberry_pi_kernel::/)'

# Each other ignored test belongs to the first of these parts whose filter matches. The last filter matches all, so no test is lost.
PARTS_AND_FILTERS=(
  old-agent 'package(tests) & test(/(^|::)versions::/)'
  kube-crate 'package(tests) & test(documented_examples_of_the_kube_crate_work)'
  under-load 'package(tests) & test(/^responsiveness::/)'
  release 'package(qemu) & test(/^release::/)'
  x86-cards 'package(qemu) & test(/::x86_/)'
  pi-cards 'package(qemu)'
  nodes 'all()'
)

is_part() { [[ $1 =~ ^[a-z0-9-]+$ && " ${PARTS[*]} " == *" $1 "* ]]; }

can_build_x86_card() {
  [ "$(uname -m)" = x86_64 ] && return
  note "skipped the tests that need an x86_64 machine"
  return 1
}

# print_filter_of_part PART
print_filter_of_part() {
  local i taken="($CI_CARD_TESTS) + ($GUEST_TESTS) + ($TESTS_WITH_INPUT)"
  for ((i = 0; i < ${#PARTS_AND_FILTERS[@]}; i += 2)); do
    if [ "${PARTS_AND_FILTERS[i]}" = "$1" ]; then
      echo "(${PARTS_AND_FILTERS[i + 1]}) - ($taken)"
      return
    fi
    taken+=" + (${PARTS_AND_FILTERS[i + 1]})"
  done
  die "the part $1 has no filter"
}

# test_part PART: runs the ignored tests of a part, except those that its log lists as passed.
test_part() {
  local log=${records:?}/$1.log filter passed if_no_tests=pass
  step "$1: tests"
  touch "$log"
  filter=$(print_filter_of_part "$1")
  passed=$(hack/lib/test-results passed "$log")
  if [ "$passed" = "none()" ]; then if_no_tests=fail; fi
  NO_TESTS=$if_no_tests run_and_record_tests release --color never --run-ignored only -E "($filter) - ($passed)" 2>&1 |
    tee -ai "$log"
}

use_new_seed() {
  export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$(od -An -N8 -tu8 /dev/urandom | tr -d ' ')}
  note "PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED"
}

run_part_old_agent() {
  step "old-agent: build"
  BRAMBLE_OLD_BIN=$(hack/old-agent)
  export BRAMBLE_OLD_BIN
  test_part old-agent
}

run_part_kube_crate() {
  local target
  target="$(dirname "$(target_dir dev)")/kube-examples"
  step "kube-crate: build"
  run_cargo build -q --locked --manifest-path tests/clients/rust/Cargo.toml --target-dir "$target"
  BRAMBLE_KUBE_EXAMPLES=$target/debug/kube-examples test_part kube-crate
}

run_part_nodes() {
  use_new_seed
  test_part nodes
}

run_part_search() {
  local slow_cases='package(controllers) + package(certificate-rules) + package(upgrade) + (package(resources) & test(protobuf))'
  local simulation='(package(controllers) & test(cluster_simulation)) + package(certificate-rules)'
  step "search: property tests and simulations"
  use_new_seed
  PROPTEST_CASES=2048 NO_TESTS=fail run_and_record_tests search -E "not ($slow_cases)"
  PROPTEST_CASES=256 NO_TESTS=fail run_and_record_tests search -E "($slow_cases) - ($simulation)"
  PROPTEST_CASES=64 NO_TESTS=fail run_and_record_tests search -E "$simulation"
}

run_part_compare_api() {
  step "compare-api: the answers of Bramble and kube-apiserver. Differences are listed in $OUT/compare-api.txt"
  hack/compare-api --out "$OUT/compare-api.txt"
}

run_part_compare_controllers() {
  step "compare-controllers: scenarios on Bramble and on upstream. Their steps are listed in $OUT/compare-controllers.txt"
  hack/compare-controllers --out "$OUT/compare-controllers.txt"
}

run_part_compare_ingress() {
  step "compare-ingress: what Bramble's ingress and Traefik let through to applications"
  hack/compare-ingress
}

run_part_installers() {
  step "installers: cargo install"
  tests/install/fresh-install
  step "installers: hack/setup and hack/up on a fresh Debian 13"
  tests/install/fresh-debian --bin "$BRAMBLE_BIN" trixie
  step "installers: the install script of a release on a fresh Debian 12"
  tests/install/fresh-script --bin "$BRAMBLE_BIN" bookworm
  step "installers: the Debian package on a fresh Debian 12"
  tests/install/fresh-deb --bin "$BRAMBLE_BIN" bookworm
}

run_part_x86_cards() {
  can_build_x86_card || return 0
  step "x86-cards: the image"
  hack/image qemu-x86_64
  test_part x86-cards
}

# Builds as hack/release does. With Clippy's driver, cargo would build the program a second time there.
build_release_agent() (
  unset RUSTC_WORKSPACE_WRAPPER
  run_cargo build -q --locked --profile release -p bramble --bin bramble
)

# A release build optimizes the whole program on one core for most of its time, so two builds run at once. The builds for ARM
# share a directory, which cargo locks.
run_part_builds() {
  local native_pid status=0
  step "builds: the release builds for this machine and for ARM"
  build_release_agent &
  native_pid=$!
  hack/image rpi-3 rpi-2 --programs-only || status=$?
  wait "$native_pid"
  return "$status"
}

run_part_under_load() {
  test_part under-load
  step "under-load: hack/bench pressure, with a release build"
  build_release_agent
  hack/bench pressure --bin "$(target_dir release)/bramble"
}

run_part_pi_cards() {
  step "pi-cards: the images"
  hack/image rpi-2 rpi-3 rpi-4 rpi-5
  test_part pi-cards
}

run_part_release() {
  can_build_x86_card || return 0
  step "release: build"
  tests/qemu/build-releases
  test_part release
}

run_part_container() {
  step "container: a card image from Podman"
  tests/install/fresh-container --quick
}

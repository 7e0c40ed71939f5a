# shellcheck shell=bash
# The parts of `hack/test --full`, which sources this file and describes them in its help. The part `a-b` is the function
# `run_part_a_b`. A part builds what it needs before its tests start, so it can run alone.

PARTS=(search compare-api compare-controllers compare-ingress old-agent kube-crate volume-faults drills slow-nodes under-load
  installers container x86-cards x86-storage cgroup-v2 card-kernel pi-images pi3-boot pi3-cluster pi3-slots pi3-upgrade pi4-pi5 pi2
  release)

# Filters of nextest. The parts slow-nodes, x86-cards and pi3-boot run what no other filter matches, so a new test is not lost.
CI_CARD_TESTS='(binary_id(qemu::cluster) + binary_id(qemu::manual)) & test(/^x86_/) & not test(failed_card)'
PI3_SMOKE_TESTS='package(qemu) & test(/^smoke_/)'
OLD_AGENT_TESTS='package(tests) & test(/(^|::)versions::/)'
KUBE_CRATE_TESTS='package(tests) & test(documented_examples_of_the_kube_crate_work)'
VOLUME_FAULT_TESTS='package(tests) & test(databases_survive_50_rounds)'
DRILL_TESTS='package(tests) & test(/^drills::/)'
UNDER_LOAD_TESTS='package(tests) & test(/^responsiveness::/)'
X86_TESTS='package(qemu) & test(/^x86_/)'
X86_STORAGE_TESTS="$X86_TESTS & (binary_id(qemu::backups) + binary(data_disk) + binary(volume_sizes) + test(csi_driver) + test(failed_card))"
CARD_KERNEL_TESTS="$X86_TESTS & binary(cgroup_v2) & test(/^x86_nodes_/)"
PI_IMAGE_TESTS='binary_id(qemu::boards)'
PI3_CLUSTER_TESTS='binary_id(qemu::cluster) + binary_id(qemu::settings) + binary_id(qemu::walk)'
PI3_SLOT_TESTS='binary_id(qemu::slots) + binary_id(qemu::power)'
PI3_UPGRADE_TESTS='binary_id(qemu::upgrade)'
PI4_PI5_TESTS='binary_id(qemu::pi4) + binary_id(qemu::pi5)'
PI2_TESTS='package(qemu) & (test(/^pi2_/) + binary(hardware))'
RELEASE_TESTS='binary_id(qemu::release)'
# Only the workflow raspberry-pi-kernel.yml runs these tests, because their image needs Raspberry Pi's archive.
RASPBERRY_PI_KERNEL_TESTS='binary_id(qemu::raspberry_pi_kernel)'
# These tests need input from a person: an earlier release, or a selection.
MANUAL_TESTS='package(qemu) & test(/^(old_card|selected)_/)'

is_part() { [[ $1 =~ ^[a-z0-9-]+$ && " ${PARTS[*]} " == *" $1 "* ]]; }

can_build_x86_card() {
  [ "$(uname -m)" = x86_64 ] && return
  note "skipped the tests that need an x86_64 machine"
  return 1
}

run_part_search() {
  local slow_cases='package(controllers) + package(certificate-rules) + package(upgrade) + (package(resources) & test(protobuf))'
  local simulation='(package(controllers) & test(cluster_simulation)) + package(certificate-rules)'
  local -x PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$(od -An -N8 -tu8 /dev/urandom | tr -d ' ')}
  step "search: property tests and simulations with PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED"
  PROPTEST_CASES=2048 NO_TESTS=fail run_and_record_tests search -E "not ($slow_cases)"
  PROPTEST_CASES=256 NO_TESTS=fail run_and_record_tests search -E "($slow_cases) - ($simulation)"
  PROPTEST_CASES=64 NO_TESTS=fail run_and_record_tests search -E "$simulation"
  step "search: 100 rounds of random faults with PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED"
  run_ignored_tests 'package(linearizability)'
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

run_part_old_agent() {
  local -x BRAMBLE_OLD_BIN
  step "old-agent: build"
  BRAMBLE_OLD_BIN=$(hack/old-agent)
  step "old-agent: tests"
  run_ignored_tests "$OLD_AGENT_TESTS"
}

run_part_kube_crate() {
  local target
  target="$(dirname "$(target_dir dev)")/kube-examples"
  step "kube-crate: build"
  run_cargo build -q --locked --manifest-path tests/clients/rust/Cargo.toml --target-dir "$target"
  step "kube-crate: tests"
  BRAMBLE_KUBE_EXAMPLES=$target/debug/kube-examples run_ignored_tests "$KUBE_CRATE_TESTS"
}

run_part_volume_faults() {
  step "volume-faults: tests"
  run_ignored_tests "$VOLUME_FAULT_TESTS"
}

run_part_drills() {
  step "drills: tests"
  # Drills wait for most of their time.
  NEXTEST_TEST_THREADS=3 run_ignored_tests "$DRILL_TESTS"
}

run_part_slow_nodes() {
  local others="($OLD_AGENT_TESTS) + ($KUBE_CRATE_TESTS) + ($VOLUME_FAULT_TESTS) + ($DRILL_TESTS) + ($UNDER_LOAD_TESTS)"
  step "slow-nodes: tests"
  run_ignored_tests "package(tests) - ($others)"
}

run_part_under_load() {
  step "under-load: tests"
  run_ignored_tests "$UNDER_LOAD_TESTS"
  step "under-load: hack/bench pressure, with a release build"
  hack/bench pressure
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

run_part_container() {
  step "container: a card image from Podman"
  tests/install/fresh-container --quick
}

# The boards whose images this run has built.
built_boards=" "

# test_boards PART FILTER BOARD...: builds the images of these boards, and runs the tests.
test_boards() {
  local board
  for board in "${@:3}"; do
    if [[ $built_boards == *" $board "* ]]; then continue; fi
    step "$1: the image of $board"
    hack/image "$board"
    built_boards+="$board "
  done
  step "$1: tests"
  run_ignored_tests "$2"
}

# test_x86_board PART FILTER
test_x86_board() { if can_build_x86_card; then test_boards "$1" "$2" qemu-x86_64; fi; }

# test_pi_boards PART FILTER BOARD...
test_pi_boards() { test_boards "$1" "($2) - ($X86_TESTS) - ($PI3_SMOKE_TESTS) - ($MANUAL_TESTS)" "${@:3}"; }

run_part_x86_cards() { test_x86_board x86-cards "$X86_TESTS - ($CI_CARD_TESTS) - ($X86_STORAGE_TESTS) - binary(cgroup_v2)"; }
run_part_x86_storage() { test_x86_board x86-storage "$X86_STORAGE_TESTS"; }
run_part_cgroup_v2() { test_x86_board cgroup-v2 "$X86_TESTS & binary(cgroup_v2) - ($CARD_KERNEL_TESTS)"; }
run_part_card_kernel() { test_x86_board card-kernel "$CARD_KERNEL_TESTS"; }

run_part_pi_images() { test_pi_boards pi-images "$PI_IMAGE_TESTS" rpi-3 rpi-4 rpi-5; }
run_part_pi3_cluster() { test_pi_boards pi3-cluster "$PI3_CLUSTER_TESTS" rpi-3; }
run_part_pi3_slots() { test_pi_boards pi3-slots "$PI3_SLOT_TESTS" rpi-3; }
run_part_pi3_upgrade() { test_pi_boards pi3-upgrade "$PI3_UPGRADE_TESTS" rpi-3; }
run_part_pi4_pi5() { test_pi_boards pi4-pi5 "$PI4_PI5_TESTS" rpi-4 rpi-5; }
run_part_pi2() { test_pi_boards pi2 "$PI2_TESTS" rpi-2 rpi-3; }

run_part_pi3_boot() {
  local others="$PI_IMAGE_TESTS + $PI3_CLUSTER_TESTS + $PI3_SLOT_TESTS + $PI3_UPGRADE_TESTS + $PI4_PI5_TESTS + $RELEASE_TESTS"
  test_pi_boards pi3-boot "package(qemu) - ($others) - ($PI2_TESTS) - ($RASPBERRY_PI_KERNEL_TESTS)" rpi-3
}

run_part_release() {
  can_build_x86_card || return 0
  step "release: build"
  tests/qemu/build-releases
  step "release: tests"
  run_ignored_tests "$RELEASE_TESTS - ($MANUAL_TESTS)"
}

# shellcheck shell=bash
# Functions that build the agent and the workspace, and run tests. Source this file after hack/lib/common.sh.

# Files and directories that the agent contains or is compiled from.
AGENT_SOURCES=(Cargo.toml Cargo.lock agent image-builder systemd)
# JSON list of the test programs that cargo has built.
TEST_BINARIES="$OUT/test-binaries.json"
# The test programs that passed, which hack/check skips until they change.
PASSED_TESTS="$(target_dir dev)/passed-tests.json"

# cargo_build PROFILE ARGUMENTS...: runs `cargo build` and shows the remaining time. Callers can set `progress_options`, the
# options of hack/lib/progress.
cargo_build() {
  local profile=$1 color=never
  shift
  if [ -t 2 ]; then color=always; fi
  MALLOC_CONF=$COMPILER_MALLOC_CONF \
    run_cargo --color "$color" --config 'term.progress.when="always"' --config term.progress.width=1000 \
    build --profile "$profile" --locked --message-format json-render-diagnostics "$@" 2>&1 |
    python3 "$REPO/hack/lib/progress" --profile "$profile" ${progress_options[@]+"${progress_options[@]}"}
}

# build_agent PROFILE
build_agent() {
  local profile=$1 source_ids
  source_ids=$(agent_source_ids || true)
  if has_built_tests "$profile"; then
    (use_clippy_driver && cargo_build "$profile" "${WITH_FEATURES_OF_TESTS[@]}" --bin bramble)
  else
    cargo_build "$profile" -p bramble
  fi
  record_agent_sources "$profile" "$source_ids"
}

# Builds all programs and tests, with Clippy's lints.
build_workspace() {
  local source_ids status=0 progress_options=(--tests)
  source_ids=$(agent_source_ids || true)
  has_rust_tool clippy-driver || note "Clippy is missing, so its lints are not checked: rustup component add clippy"
  use_clippy_driver
  if is_rust_of_ci; then
    progress_options+=(--deny-warnings)
  else
    note "warnings are errors only with Rust $(ci_rust_version), which CI uses"
  fi
  cargo_build dev --workspace --all-targets || status=$?
  # A build that fails has usually compiled the dependencies, which later builds can use.
  if [ -d "$(target_dir dev)" ]; then touch "$(tests_marker dev)"; fi
  [ "$status" = 0 ] || return "$status"
  record_agent_sources dev "$source_ids"
  run_cargo nextest list --workspace --locked --list-type binaries-only --message-format json \
    2>"$TEST_BINARIES.log" >"$TEST_BINARIES" || die "the tests cannot be listed" "$(cat "$TEST_BINARIES.log")"
}

# run_tests PROFILE ARGUMENTS...: runs the tests of a profile in .config/nextest.toml. With NO_TESTS=fail, it fails if no test
# matches the arguments.
run_tests() {
  local profile=$1 drop_capabilities=()
  shift
  if [ "$profile" = unit ] || [ "$profile" = search ]; then
    # Many unit tests wait for timeouts, so three times as many run as there are cores.
    export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) * 3))}
    # Otherwise nextest starts itself again for each test, which takes longer than most of them.
    export NEXTEST_DOUBLE_SPAWN=0
    # Unit tests have to pass without root's capabilities, also if root runs them.
    if [ "$(id -u)" = 0 ]; then
      drop_capabilities=(setpriv --bounding-set "-all,+dac_override" --)
    fi
  fi
  "${drop_capabilities[@]}" cargo nextest run --workspace --locked --profile "$profile" --no-tests="${NO_TESTS-pass}" "$@"
}

record_passed_unit_tests() { "$REPO/hack/lib/test-results" record "$TEST_BINARIES" "$PASSED_TESTS" "$(junit_file unit)"; }

# junit_file PROFILE: prints the path of nextest's results.
junit_file() { echo "$REPO/target/nextest/$1/junit.xml"; }

# Prints the Git object IDs of the agent's sources. Fails if there are uncommitted changes.
agent_source_ids() {
  local changes
  changes=$(git -C "$REPO" status --porcelain -- "${AGENT_SOURCES[@]}" 2>/dev/null) && [ -z "$changes" ] || return 1
  git -C "$REPO" rev-parse "${AGENT_SOURCES[@]/#/HEAD:./}" 2>/dev/null
}

# record_agent_sources PROFILE SOURCE-IDS: records which sources the binary was built from, unless they changed meanwhile.
record_agent_sources() {
  local program
  program="$(target_dir "$1")/bramble"
  if [ -n "$2" ] && [ "$(agent_source_ids || true)" = "$2" ]; then
    { echo "$2" && stat -c '%s %y' "$program"; } >"$program.sources.new"
    mv -f "$program.sources.new" "$program.sources"
  fi
}

# find_agent [PROFILE]: prints the path of a bramble that was built from the current sources. Without a profile, it looks for
# a dev or a release build.
find_agent() {
  local profile program source_ids
  source_ids=$(agent_source_ids) || return 1
  for profile in ${1:-dev release}; do
    program="$(target_dir "$profile")/bramble"
    if [ -x "$program" ] && [ "$(cat "$program.sources" 2>/dev/null)" = "$source_ids
$(stat -c '%s %y' "$program")" ]; then
      echo "$program"
      return
    fi
  done
  return 1
}

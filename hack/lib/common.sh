# shellcheck shell=bash
# Paths, messages, errors and cargo. All scripts in hack/ and tests/install/ source this file.

REPO=$(cd "${BASH_SOURCE[0]%/*}/../.." && pwd -P)
OUT="$REPO/out"
export REPO OUT
# hack/setup downloads programs to out/tools.
export PATH="$OUT/tools:$PATH"

# With huge pages, the compiler's allocator causes fewer page faults.
export COMPILER_MALLOC_CONF=${MALLOC_CONF-thp:always,metadata_thp:always}

START_SECONDS=$SECONDS
current_step="" step_start_seconds=0 step_shell=""
# If STEP_LOG names a file, the script appends the seconds and the name of each step to it. The scripts that it calls do not.
export -n STEP_LOG

# step NAME: ends the previous step, and prints the name of the next one with the seconds since the script started.
step() {
  end_step
  printf '%3ds  %s\n' "$((SECONDS - START_SECONDS))" "$*"
  current_step=$* step_start_seconds=$SECONDS step_shell=$BASHPID
}

# Prints how long the current step took, unless it was too short to matter. A subshell does not end the step of its parent.
end_step() {
  local seconds=$((SECONDS - step_start_seconds))
  [ "$step_shell" = "$BASHPID" ] || return 0
  if [ "$seconds" -gt 1 ]; then note "took $seconds s: $current_step"; fi
  if [ -n "${STEP_LOG-}" ]; then echo "$seconds $current_step" >>"$STEP_LOG"; fi
  step_shell=""
}

note() { printf '      %s\n' "$*"; }

# die ERROR [REMEDY]
die() {
  printf '%s: %s\n' "$(basename "$0")" "$1" >&2
  if [ -n "${2-}" ]; then printf '  %s\n' "$2" >&2; fi
  exit 1
}

# usage SCRIPT [EXIT-STATUS]: prints the comment at the beginning of a script as its help, and exits.
usage() {
  sed -n '2,/^[^#]/{/^#/s/^# \{0,1\}//p}' "$1"
  exit "${2:-0}"
}

bad_usage() {
  printf '%s: %s\n\n' "$(basename "$0")" "$1" >&2
  usage "$0" 2 >&2
}

# need_root COMMAND
need_root() {
  [ "$EUID" = 0 ] || die "needs root (network namespaces, mounts, cgroups)" "sudo $1"
}

# run_cargo ARGUMENTS...: runs cargo in the repository.
run_cargo() { (cd "$REPO" && run_with_rust cargo "$@"); }

# run_with_rust COMMAND...: runs a command that needs cargo. If root has no Rust, it runs as the user who called sudo.
run_with_rust() {
  if command -v cargo >/dev/null; then
    "$@"
  elif [ -n "${SUDO_USER-}" ] && sudo -u "$SUDO_USER" -H bash -lc 'command -v cargo' >/dev/null 2>&1; then
    local variables
    mapfile -t variables < <(env | grep -E '^(CARGO_|CLIPPY_ARGS=|MALLOC_CONF=|RUSTC_)' || true)
    # shellcheck disable=SC2016 # Expanded by the inner shell.
    sudo -u "$SUDO_USER" -H bash -lc 'cd "$1" && export PATH="$2:$PATH" && shift 2 && exec env "$@"' run_with_rust \
      "$PWD" "$OUT/tools" ${variables[@]+"${variables[@]}"} "$@"
  else
    die "cargo is missing" "install Rust 1.100 or newer: https://rustup.rs"
  fi
}

# Lets root use the Rust of the user who called sudo, if root has none. Tests that need root run this way.
use_cargo_of_sudo_user() {
  local home
  if command -v cargo >/dev/null || [ -z "${SUDO_USER-}" ]; then return 0; fi
  home=$(getent passwd "$SUDO_USER" | cut -d: -f6)
  export PATH="$home/.cargo/bin:$PATH" CARGO_HOME="$home/.cargo" RUSTUP_HOME="$home/.rustup"
}

# chown_to_sudo_user DIRECTORY...: gives files of root to the user who called sudo, whose later commands write there, too.
chown_to_sudo_user() {
  local directory
  if [ "$(id -u)" != 0 ] || [ -z "${SUDO_UID-}" ]; then return 0; fi
  for directory in "$@"; do
    if [ -d "$directory" ]; then
      # Ignore errors: other commands may delete files at the same time.
      find "$directory" -user root -exec chown -h "$SUDO_UID:${SUDO_GID-0}" {} + 2>/dev/null || true
    fi
  done
}

# target_dir PROFILE: prints the directory where cargo writes programs with this build profile.
target_dir() {
  local directory=$1
  case $1 in dev | test) directory=debug ;; bench) directory=release ;; esac
  echo "${CARGO_TARGET_DIR:-$REPO/target}/$directory"
}

# has_built_tests PROFILE: succeeds if hack/check has built the workspace. Later builds then have to use its compiler and its
# features, or cargo compiles everything a second time.
has_built_tests() { [ -e "$(tests_marker "$1")" ]; }

# tests_marker PROFILE: prints the path of the file that records such a build. `cargo clean` deletes it with the build.
tests_marker() { echo "$(target_dir "$1")/built-with-tests"; }

# Prints the version of Rust that CI uses. A file rust-toolchain.toml would make rustup download that version.
ci_rust_version() { sed -n 's/^ *image: rust:\([0-9.]*\)-.*/\1/p' "$REPO/.github/workflows/ci.yml"; }

# Each version of Rust has other lints, and the code can only be free of the warnings that CI sees.
is_rust_of_ci() { [[ $(cd "$REPO" && run_with_rust rustc --version) == "rustc $(ci_rust_version)"[\ -]* ]]; }

# has_rust_tool PROGRAM: runs the program, because rustup also has a link for a component that is not installed.
has_rust_tool() { (cd "$REPO" && run_with_rust "$1" --version) >/dev/null 2>&1; }

# Makes cargo compile as hack/check does. Clippy's driver reports lints and also produces programs, so one build is enough.
use_clippy_driver() {
  has_rust_tool clippy-driver || return 0
  export RUSTC_WORKSPACE_WRAPPER=clippy-driver
  # Some new lints are errors by default.
  is_rust_of_ci || export CLIPPY_ARGS=--cap-lints=warn
}

# Arguments of `cargo build`. Cargo only enables the features of dev-dependencies if it builds a test, so they name a small one.
WITH_FEATURES_OF_TESTS=(--workspace --test cards)

# build_host_program NAME: builds a program of the workspace for this machine, with the profile `dev`.
build_host_program() {
  if has_built_tests dev; then
    (use_clippy_driver && run_cargo build -q --locked "${WITH_FEATURES_OF_TESTS[@]}" --bin "$1")
  else
    run_cargo build -q --locked --workspace --bin "$1"
  fi
}

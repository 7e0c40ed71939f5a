# shellcheck shell=bash
# Functions that cross-compile the agent and /init for a board. hack/image and hack/deb source this file after
# hack/lib/common.sh, and define `run_image_builder`. Programs go to out/cross, downloads to ~/.cache/bramble.

CROSS="$OUT/cross"
CACHE="${XDG_CACHE_HOME:-$HOME/.cache}/bramble"

# Prints the directory where cargo writes programs for this machine.
host_target_dir() { echo "${CARGO_TARGET_DIR:-$REPO/target}"; }

# Cargo's build profile: `release`, or `quick`, which builds larger programs in a fraction of the time.
PROFILE=release

# With `yes`, the programs are only checked for compile errors.
is_check_only=no

# Arguments of rustc that link the agent. hack/image adds some.
# LLVM's outliner keeps the machine code of the whole program in memory, so the build would need 12 GiB instead of 5.
# For aarch64 it would save 4 MB of a node's memory, but nothing on the card. For armv7 it saves nothing.
agent_link_args=(-C "link-arg=-Wl,-T,hack/lib/no-unwind.ld" -C llvm-args=-enable-machine-outliner=never)

# cross_program_path TARGET PROGRAM
cross_program_path() { echo "$CROSS/$1/$PROFILE/$2"; }

# gnu_triplet TARGET: prints the name of a Rust target in gcc and in Debian's library directories.
gnu_triplet() {
  case "$1" in
    aarch64-unknown-linux-gnu) echo aarch64-linux-gnu ;;
    armv7-unknown-linux-gnueabihf) echo arm-linux-gnueabihf ;;
    *) die "no cross compiler is known for $1" "add it to gnu_triplet in hack/lib/cross.sh" ;;
  esac
}

# target_flags TARGET: Thumb code is much smaller than ARM code, and every armv7 processor supports it.
target_flags() {
  case "$1" in armv7-*) echo "-C target-feature=+thumb-mode" ;; esac
}

# select_rustc TARGET: sets cross_rustc to a compiler that has the target's standard library, and cross_cargo_options.
select_rustc() {
  local target=$1 libdir root="$CACHE/rust"
  libdir=$(rustc --print target-libdir --target "$target" 2>/dev/null || true)
  if [ -n "$libdir" ] && compgen -G "$libdir/libstd-*.rlib" >/dev/null; then
    cross_rustc=rustc cross_cargo_options=()
    return
  fi
  if [ "$(uname -m)" = x86_64 ] && run_image_builder unpack image-builder/toolchain/rust.toml --into "$root"; then
    # Debian's compiler is a few releases behind the version that Cargo.toml requires. CI checks that it can build the agent.
    cross_rustc="$root/rustc" cross_cargo_options=(--ignore-rust-version)
    printf '#!/bin/sh\nLD_LIBRARY_PATH=%s/usr/lib/x86_64-linux-gnu exec %s/usr/bin/rustc "$@"\n' "$root" "$root" \
      >"$cross_rustc.new"
    chmod 755 "$cross_rustc.new"
    mv "$cross_rustc.new" "$cross_rustc"
    "$cross_rustc" --version >/dev/null || die "Debian's Rust compiler does not run here" "rustup target add $target"
    return
  fi
  die "no Rust standard library for $target" "either: rustup target add $target
  or, on x86_64: connect to the internet. Then Debian's compiler (image-builder/toolchain/rust.toml) is unpacked into $root"
}

# patch_crates BOARD [--layer DIRECTORY]...: applies the crate patches of the recipes to copies of the crates, and sets
# patched_crates to the directories of these copies.
patch_crates() {
  local name version file copy source
  patched_crates=()
  while read -r name version file; do
    [[ $file = /* ]] || file="$REPO/$file" # Relative to the repository, where image-builder runs.
    copy="$CROSS/patched/$name-$version-$(sha256sum "$file" | cut -c1-12)"
    if [ ! -d "$copy" ]; then
      grep -A1 "^name = \"$name\"$" "$REPO/Cargo.lock" | grep -q "^version = \"$version\"$" ||
        die "the patch $file is for $name $version, but Cargo.lock has another version" "adapt the patch to that version"
      source=$(compgen -G "${CARGO_HOME:-$HOME/.cargo}/registry/src/*/$name-$version" | head -n 1)
      [ -n "$source" ] || die "the source of $name $version is missing" "cargo fetch"
      mkdir -p "$CROSS/patched"
      rm -rf "$copy.new"
      cp -r "$source" "$copy.new"
      patch -s -p1 -d "$copy.new" <"$file" || die "the patch $file cannot be applied to $name $version"
      mv "$copy.new" "$copy"
    fi
    patched_crates+=("$copy")
  done < <(run_image_builder patches "$@")
}

# native_build TARGET BOARD: the programs of the board for tests. The agent is the development build that the tests use, so it
# is not compiled again. Only /init is, because it has to be static.
native_build() {
  local target=$1 board=$2
  [ "$(uname -m)" = x86_64 ] || die "$board can only be built on x86_64"
  step "$board: building the agent and /init for this machine"
  build_host_program bramble
  run_cargo rustc -q --locked --target-dir "$CROSS/native" -p bramble-init --bin bramble-init -- -C target-feature=+crt-static
  mkdir -p "$CROSS/$target/$PROFILE"
  strip -o "$(cross_program_path "$target" bramble)" "$(host_target_dir)/debug/bramble"
  strip -o "$(cross_program_path "$target" bramble-init)" "$CROSS/native/debug/bramble-init"
}

# cross_build TARGET BOARD [--layer DIRECTORY]...: builds the agent and /init.
cross_build() {
  local target=$1 board=$2 gnu upper_target lower_target paths flags
  if [ "$target" = x86_64-unknown-linux-gnu ]; then
    native_build "$target" "$board"
    return
  fi
  gnu=$(gnu_triplet "$target")
  command -v "$gnu-gcc" >/dev/null || die "$gnu-gcc is missing" "sudo hack/setup --image (Debian's package gcc-$gnu)"
  select_rustc "$target"
  run_image_builder unpack image-builder/toolchain/sysroot.toml --into "$CACHE/sysroot"
  run_cargo fetch -q --locked --target "$target" --target "$(rustc -vV | sed -n 's/^host: //p')"
  patch_crates "${@:2}"
  paths=$(printf '"%s",' "${patched_crates[@]}")
  [ "${#patched_crates[@]}" -gt 0 ] || paths=""
  # Paths of this machine are replaced, so that builds are reproducible.
  # A panic aborts, so the agent needs no unwind tables, which would be a sixth of its size. The compiler generates none, and
  # the linker removes those of the standard library.
  flags="$(target_flags "$target") -C force-unwind-tables=no --remap-path-prefix=$REPO=/bramble --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=/cargo"
  lower_target=${target//-/_}
  upper_target=$(echo "$lower_target" | tr '[:lower:]' '[:upper:]')
  cross_cargo() {
    env -u RUSTC_WORKSPACE_WRAPPER CARGO_INCREMENTAL=0 MALLOC_CONF="$COMPILER_MALLOC_CONF" \
      RUSTC="$cross_rustc" CARGO_TARGET_DIR="$CROSS" RUSTFLAGS="$flags" \
      "CARGO_TARGET_${upper_target}_LINKER=$gnu-gcc" "CC_$lower_target=$gnu-gcc" "AR_$lower_target=$gnu-ar" \
      LIBSECCOMP_LINK_TYPE=static LIBSECCOMP_LIB_PATH="$CACHE/sysroot/usr/lib/$gnu" \
      cargo --config "paths=[${paths%,}]" "$1" -q --locked "${cross_cargo_options[@]}" --profile "$PROFILE" --target "$target" "${@:2}"
  }
  if [ "$is_check_only" = yes ]; then
    step "$board: checking the agent for $target"
    (cd "$REPO" && cross_cargo check -p bramble -p bramble-init)
    return
  fi
  # Run cargo in the workspace's directory, since the current directory would influence the programs.
  step "$board: building the agent for $target (the first time: ten minutes and more)"
  # Both use the same RUSTFLAGS. Otherwise cargo would build their common dependencies again each time.
  (cd "$REPO" && cross_cargo rustc -p bramble --bin bramble -- "${agent_link_args[@]}")
  (cd "$REPO" && cross_cargo rustc -p bramble-init --bin bramble-init -- -C target-feature=+crt-static)
}

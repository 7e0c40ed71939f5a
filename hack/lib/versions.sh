# shellcheck shell=bash
# The version of the workspace, and the Debian locks that go with it. Scripts source this file after hack/lib/common.sh.

# The scheduled refresh is weekly, so one refresh can fail without blocking a release.
MAX_LOCK_AGE_DAYS=14
# The lines of Cargo.toml that have the version, as an address for sed.
WORKSPACE_PACKAGE='/^\[workspace.package\]/,/^$/'
# The paths whose changes can change an image.
IMAGE_SOURCES=(agent board-configs hack image-builder systemd Cargo.toml Cargo.lock)

workspace_version() { sed -n "${WORKSPACE_PACKAGE}s/^version = \"\(.*\)\"/\1/p" "$REPO/Cargo.toml"; }

# The options of `image-builder bundle` that add the notices of all releases so far.
NOTICE_OPTIONS=()
for notice in "$REPO"/image-builder/notices/*; do
  # shellcheck disable=SC2034 # The scripts use it.
  [ ! -e "$notice" ] || NOTICE_OPTIONS+=(--notice "$notice")
done

# package_suffix LAYER-DIRECTORY: prints `debDATE.HASH`, the day of the newest lock and a hash of all locked packages. It is the
# same for all boards, because `kube-config upgrade --cluster` finds their bundles by one pattern.
package_suffix() {
  local locks=("$1"/locks/*.toml) day hash
  [ -e "${locks[0]}" ] || die "$1 has no lock" "image-builder lock BOARD --layer $1"
  day=$(sed -n 's/^date = "\([0-9-]*\)T.*/\1/p' "${locks[@]}" | tr -d - | sort | tail -n 1)
  hash=$(grep -h '^sha256 = ' "${locks[@]}" | LC_ALL=C sort -u | sha256sum)
  echo "deb$day.${hash:0:6}"
}

# Prints `gCOMMIT`, or `release` for the tag of the workspace's version, and `-dirty` after changes. Fails unless Git can read the clone.
source_revision() {
  local revision changes
  revision=g$(git -C "$REPO" rev-parse --short=10 HEAD) || return
  # New files count as changes, too, because recipes can include whole directories.
  changes=$(git -C "$REPO" status --porcelain -- "${IMAGE_SOURCES[@]}") || return
  ! git -C "$REPO" describe --tags --exact-match --match "v$(workspace_version)" >/dev/null || revision=release
  echo "$revision${changes:+-dirty}"
} 2>/dev/null

# version_of_checkout LAYER-DIRECTORY: prints the version of an image that has the locks of this directory. Only the unchanged
# sources of a tag get the version of the release. For a copy of the sources, SOURCE_REVISION replaces source_revision.
version_of_checkout() {
  local version suffix revision=${SOURCE_REVISION:-$(source_revision || true)}
  version=$(workspace_version)
  suffix=-$(package_suffix "$1") || exit
  [[ $revision != g* ]] || version+=-${revision%-dirty}
  [[ $revision != *-dirty ]] || suffix+=-dirty
  [[ $revision != release || $1 != "$REPO/image-builder" ]] || suffix=""
  echo "$version$suffix"
}

# check_lock_age LOCK: the age is that of Debian's security archive, which gets a new date several times a week.
check_lock_age() {
  local date days remedy="run \`hack/release --step refresh\` and commit the locks, or add --allow-old-locks"
  date=$(sed -n '/^suite = ".*-security"$/,/^$/s/^date = "\(.*\)"$/\1/p' "$1" | sort | head -n 1)
  [ -n "$date" ] || die "$1 has no security updates" "$remedy"
  days=$(((EPOCHSECONDS - $(date -d "$date" +%s)) / 86400))
  [ "$days" -le "$MAX_LOCK_AGE_DAYS" ] ||
    die "$1 is $days days old, so the release would lack Debian's security fixes since ${date%T*}" "$remedy"
}

# refresh_locks IMAGE-BUILDER: selects today's packages for all boards, layers and tools. Runs in the repository.
refresh_locks() {
  local lock board layer
  for lock in image-builder/locks/*.toml image-builder/layers/*/locks/*.toml; do
    # One lock serves all boards of its suite and architecture.
    board=$(sed -n '/^\[\[board\]\]$/{n;s/^name = "\(.*\)"$/\1/p;q}' "$lock")
    layer=()
    [[ $lock != image-builder/layers/* ]] || layer=(--layer "${lock%/locks/*}")
    "$1" lock "$board" "${layer[@]}" --refresh
  done
  for lock in image-builder/toolchain/*.toml; do "$1" lock-tools "$lock"; done
}

# commit_version VERSION SUBJECT BODY
commit_version() {
  sed -i "${WORKSPACE_PACKAGE}s/^version = .*/version = \"$1\"/" Cargo.toml
  run_cargo update -q --workspace
  git commit -q --all --allow-empty -m "$2" -m "$3"
}

# prepare_release VERSION: commits and tags the release, and then commits the next version. Runs in the repository.
prepare_release() {
  local version=$1 next="${1%.*}.$((${1##*.} + 1))" current start
  current=$(workspace_version)
  [ -z "$(git status --porcelain)" ] || die "there are changes that are not committed" "commit or remove them"
  ! git rev-parse -q --verify "refs/tags/v$version" >/dev/null || die "the tag v$version exists" "choose a higher version"
  printf '%s\n' "$current" "$version" | sort -C -V ||
    die "$version is lower than $current in Cargo.toml, so cards would refuse it" "choose $current or a higher version"
  awk '/^## /{ is_unreleased = $0 == "## Unreleased" } is_unreleased && /^- /{ found = 1 } END { exit !found }' CHANGELOG.md ||
    die "CHANGELOG.md lists no change under \"## Unreleased\"" "add one, such as \"- Debian's security updates\", and commit"
  start=$(git rev-parse HEAD)
  (
    # After a failure, the command can be repeated.
    trap 'git reset -q --hard "$start"' EXIT
    sed -i "s/^## Unreleased\$/## $version ($(date -u +%F))/" CHANGELOG.md
    commit_version "$version" "Release $version" "The tag v$version names this commit."
    sed -i "s/^## $version (/## Unreleased\n\n&/" CHANGELOG.md
    commit_version "$next" "Begin version $next" "Builds of later commits then count as newer than $version."
    git tag -a -m "Bramble $version" "v$version" HEAD^
    trap - EXIT
  )
  note "committed and tagged v$version, and began $next. To publish: git push --atomic origin HEAD v$version"
}

# shellcheck shell=bash
# Limits the nodes of the lab to the speed of a board, for hack/up --board. hack/lib/lab.sh sources this file.
# "The model of a Pi 3" in docs/internals/measurements.md has the sources of the values.

export BOARD_MEMORY=900M BOARD_DISK_SIZE=8G
BOARD_NETWORK_RATE=100mbit
# With the default period of 100 ms, a short task would run at the full speed of this machine.
CPU_PERIOD_MICROSECONDS=10000

# board_cpu_percent BOARD: prints the CPU time of a node in percent of one core of this machine. Fails for an unknown board.
board_cpu_percent() {
  case $1 in pi3) echo 40 ;; pi3-one-core) echo 10 ;; *) return 1 ;; esac
}

validate_board() {
  board_cpu_percent "$1" >/dev/null || die "there is no model of the board $1" "use --board pi3 or --board pi3-one-core"
  [ -c /dev/fuse ] || die "cannot model an SD card: /dev/fuse is missing" "modprobe fuse"
  [ -c /dev/loop-control ] || die "cannot model an SD card: /dev/loop-control is missing" "modprobe loop"
}

# limit_cpu I
limit_cpu() {
  local mount path quota
  quota=$((CPU_PERIOD_MICROSECONDS * $(board_cpu_percent "$BOARD") / 100))
  for mount in "${CGROUP_MOUNTS[@]}"; do
    path="$mount/$(node_cgroup "$1")"
    if [ -e "$path/cpu.max" ]; then
      echo "$quota $CPU_PERIOD_MICROSECONDS" >"$path/cpu.max" && return
    elif [ -e "$path/cpu.cfs_quota_us" ]; then
      echo "$CPU_PERIOD_MICROSECONDS" >"$path/cpu.cfs_period_us" && echo "$quota" >"$path/cpu.cfs_quota_us" && return
    fi
  done
  die "cannot limit the CPU time of node $1" "the kernel needs the cgroup controller cpu with CONFIG_CFS_BANDWIDTH"
}

# limit_network I: limits both directions of a node's link.
limit_network() {
  local qdisc=(root tbf rate "$BOARD_NETWORK_RATE" burst 80kb latency 50ms)
  tc -n "$(node_ns "$1")" qdisc replace dev eth0 "${qdisc[@]}" && tc -n "$(lan_ns)" qdisc replace dev "n$1" "${qdisc[@]}" && return
  die "cannot limit the network of node $1" "the kernel needs CONFIG_NET_SCH_TBF"
}

# The processes of hack/lib/sd-card have their own cgroup, because they have to outlive the file systems on their cards.
cards_cgroup() { echo "bramble-lab.$NAME.cards"; }

# copy_programs_to_card I: a board reads its programs from its card. Copies the ones that changed.
copy_programs_to_card() {
  mkdir -p "$LAB/n$1/disk/programs"
  cp --update --preserve=mode,timestamps --remove-destination "$LAB"/bin/* "$LAB/n$1/disk/programs"
}

# format_card I: moves the content of the directory nI/disk into a new image, without the delays of a card. The layout is that of
# image-builder/src/disk/ext4.rs. Lazy initialization would add writes to a measurement.
format_card() {
  local node="$LAB/n$1"
  copy_programs_to_card "$1"
  # mkfs.ext4 rounds modification times down to seconds, after which the copies would seem outdated.
  touch --date='1 second' "$node/disk/programs"/*
  truncate -s "$DISK_SIZE" "$node/disk.img.new"
  mkfs.ext4 -q -F -b 4096 -i 16384 -I 256 -m 1 -J size=16 -E lazy_itable_init=0,lazy_journal_init=0 \
    -d "$node/disk" "$node/disk.img.new" || die "cannot format the card of node $1" "hack/down, then use a larger --disk"
  mv "$node/disk.img.new" "$node/disk.img"
  find "$node/disk" -mindepth 1 -delete
}

start_card() {
  local node="$LAB/n$1"
  # A server that was killed leaves its mount behind, and each access to it fails.
  umount --lazy "$node/card" 2>/dev/null || true
  touch "$node/card"
  make_cgroup "$(cards_cgroup)"
  (
    enter_cgroup "$(cards_cgroup)"
    exec {LOCK_FD}>&-
    cd /
    exec setsid python3 "$REPO/hack/lib/sd-card" "$node/disk.img" "$node/card" "$node/card.trace" </dev/null >>"$node.log" 2>&1
  ) &
  wait_for "$WAIT_TIMEOUT" test -s "$node/card" || die "the card of node $1 did not start: $(tail -n 1 "$node.log")" "see $node.log"
}

# mount_card I: mounts the card of a node that is down. Nothing of the card remains in the page cache, as after a boot.
mount_card() {
  local node="$LAB/n$1"
  if [ ! -e "$node/disk.img" ]; then format_card "$1"; fi
  if [ ! -s "$node/card" ]; then start_card "$1"; fi
  if mountpoint -q "$node/disk"; then umount "$node/disk"; fi
  mount -t ext4 -o loop,noatime "$node/card" "$node/disk" || die "cannot mount the card of node $1" "see dmesg and $node.log"
  copy_programs_to_card "$1"
}

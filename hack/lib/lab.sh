# shellcheck shell=bash
# Functions for the lab: clusters on one machine. Each node is a network, mount, PID, UTS and IPC namespace with its own
# directory and cgroup. The nodes are connected by a bridge in another network namespace, `lan`, so the network of the machine
# does not change.
#
# A cluster consists of the directory $LAB, the network namespaces $NAME-* and the cgroups /bramble-lab.$NAME.*.
# The directory has:
#   cluster.env        subnet, number of nodes, ports
#   bin/               bramble and kubectl, which nodes see in /usr/lib/bramble. They can be hard links: replace them, never
#                      write to them
#   nI/disk/           the disk of node I: etc, var, root. With hack/up --disk, it is the file system in nI/disk.img
#   nI/card            with hack/up --board: nI/disk.img at the speed of an SD card. nI/disk/programs then replaces bin/
#   nI/pid             the process ID of the node's init on this machine
#   nI.log             the log of the node's agent
#   config.extra.toml  optional: you can add settings for all nodes here. Nodes read them when they start
#   registry/          the registry's configuration and data
#   kubeconfig         for kubectl on this machine

# shellcheck source=hack/lib/board.sh
source "$REPO/hack/lib/board.sh"

LAB_ROOT=${BRAMBLE_LAB:-/var/lib/bramble-lab}
# Last octet of the address of `lan` on the bridge.
LAN_HOST=1
REGISTRY_PORT=5000
export MAX_NODES=90
# With hack/up --dual-stack, the private IPv6 networks of nodes, pods and services begin with this prefix.
IPV6_PREFIX=fd62:7261:6d62
# Seconds after which a wait fails. It only ends a script that hangs, so it is long enough for a busy machine.
WAIT_TIMEOUT=180

# use_cluster NAME: sets the variables of a cluster, which does not have to exist yet.
use_cluster() {
  NAME=$1
  [[ $NAME =~ ^[a-z][a-z0-9-]{0,30}$ ]] ||
    die "\"$NAME\" is not a valid name for a cluster" "use at most 31 characters: a-z, 0-9 and -, with a letter first"
  LAB="$LAB_ROOT/$NAME"
  NODES=0 SUBNET="" API_PORT=0 PAGE_PORT=0 MEMORY="" DISK_SIZE="" DUAL_STACK="" BOARD=""
  # shellcheck disable=SC1091 # Written by save_cluster.
  if [ -e "$LAB/cluster.env" ]; then source "$LAB/cluster.env"; fi
}

save_cluster() {
  {
    printf 'NODES=%q SUBNET=%q API_PORT=%q PAGE_PORT=%q ' "$NODES" "$SUBNET" "$API_PORT" "$PAGE_PORT"
    printf 'MEMORY=%q DISK_SIZE=%q DUAL_STACK=%q BOARD=%q\n' "$MEMORY" "$DISK_SIZE" "$DUAL_STACK" "$BOARD"
  } >"$LAB/cluster.env.new"
  mv "$LAB/cluster.env.new" "$LAB/cluster.env"
}

# Waits until no other command changes the cluster, and locks it.
lock_cluster() {
  mkdir -p "$LAB_ROOT"
  exec {LOCK_FD}>"$LAB_ROOT/.$NAME.lock"
  flock -w 600 "$LOCK_FD" || die "cluster $NAME has been locked by another command for 10 minutes"
}

node_ns() { echo "$NAME-n$1"; }
lan_ns() { echo "$NAME-lan"; }

# node_ip I: nodes 1 to 3 have the last octets 102, 101 and 100, as in docs/get-started/install.md. The others continue with 103.
node_ip() {
  local octet
  case $1 in 1) octet=102 ;; 2) octet=101 ;; 3) octet=100 ;; *) octet=$((99 + $1)) ;; esac
  host_ip "$octet"
}

host_ip() { echo "${SUBNET%.*}.$1"; }
registry_address() { echo "$(host_ip $LAN_HOST):$REGISTRY_PORT"; }

# add_ipv6_address NAMESPACE INTERFACE IPV4: gives a host of a dual-stack cluster an address that ends like its IPv4 address.
add_ipv6_address() {
  if [ -n "$DUAL_STACK" ]; then ip -n "$1" addr add "$IPV6_PREFIX::${3##*.}/64" dev "$2" nodad; fi
}

print_ipv6_settings() {
  if [ -z "$DUAL_STACK" ]; then return; fi
  echo "cluster_cidr = \"10.1.0.0/16,$IPV6_PREFIX:100::/56\""
  echo "service_cidr = \"10.0.0.0/24,$IPV6_PREFIX:200::/112\""
}

# node_mac I: a node keeps its MAC address when it restarts, because the ARP caches of other nodes contain it.
node_mac() {
  local hash
  hash=$(printf '%s' "$NAME" | sha256sum)
  printf '02:62:%s:%s:%s:%02x' "${hash:0:2}" "${hash:2:2}" "${hash:4:2}" "$1"
}

netns_exists() { [ -e "/run/netns/$1" ]; }

in_lan() { nsenter --net="/run/netns/$(lan_ns)" -- "$@"; }

# --- subnets -------------------------------------------------------------------------------------------------------

# networks_overlap CIDR CIDR...: succeeds if the first IPv4 network overlaps any of the others.
networks_overlap() {
  local network address length first_address="" first_length
  for network in "$@"; do
    [[ $network =~ ^([0-9]+)\.([0-9]+)\.([0-9]+)\.([0-9]+)(/([0-9]+))?$ ]] || continue
    address=$((BASH_REMATCH[1] << 24 | BASH_REMATCH[2] << 16 | BASH_REMATCH[3] << 8 | BASH_REMATCH[4]))
    length=${BASH_REMATCH[6]:-32}
    if [ -z "$first_address" ]; then
      first_address=$address first_length=$length
    elif (((address ^ first_address) >> (32 - (length < first_length ? length : first_length)) == 0)); then
      return 0
    fi
  done
  return 1
}

list_host_networks() {
  ip -4 -o addr show | awk '{print $4}'
  ip -4 route show | awk '$1 ~ /^[0-9]/ {print $1}'
}

validate_subnet() {
  local octet='(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])'
  [[ $1 =~ ^($octet\.){3}0/24$ ]] || die "$1 is not a valid subnet for a cluster" "use a /24 such as 192.168.1.0/24"
  if networks_overlap "$1" 10.0.0.0/24 10.1.0.0/16; then
    die "$1 overlaps the cluster's own networks (services 10.0.0.0/24, pods 10.1.0.0/16)" "choose another --subnet"
  fi
}

find_free_subnet() {
  local third networks
  mapfile -t networks < <(list_host_networks)
  for third in {77..99} {150..199}; do
    if ! networks_overlap "192.168.$third.0/24" "${networks[@]}"; then
      echo "192.168.$third.0/24"
      return
    fi
  done
  die "found no free subnet between 192.168.77.0/24 and 192.168.199.0/24" "choose one with --subnet"
}

# --- cgroups -------------------------------------------------------------------------------------------------------

# The kernel divides processor time among siblings. The cgroup of each node is therefore a child of the root, where its default
# weight equals that of an autogroup (one session, such as a terminal with a compiler; sched(7)) or of a slice of systemd. Below a
# common parent, all nodes together would have this weight.
node_cgroup() { echo "bramble-lab.$NAME.n$1"; }
lan_cgroup() { echo "bramble-lab.$NAME.lan"; }

# Scripts of older commits put a cluster into this cgroup. Such a cluster can only be removed.
nested_cgroup() { echo "bramble-lab/$NAME"; }

# Without this check, a second agent would start on the disk of a running node.
refuse_nested_cgroup() {
  [ -z "$(cgroup_pids "$(nested_cgroup)")" ] ||
    die "cluster $NAME was started by an older hack/up" "hack/down --name $NAME"
}

# The mount points of cgroup hierarchies: one for v2, one for each v1 controller. A machine can have more than ten, so the
# functions below start no process for a single hierarchy.
mapfile -t CGROUP_MOUNTS < <(awk '($3 == "cgroup" || $3 == "cgroup2") && !seen[$2]++ {print $2}' /proc/self/mounts)

# Lists the cgroups that the cluster has in any hierarchy.
list_cluster_cgroups() {
  local mount path nested
  nested=$(nested_cgroup)
  for mount in "${CGROUP_MOUNTS[@]}"; do
    for path in "$mount/bramble-lab.$NAME".* "$mount/$nested"; do
      if [ -d "$path" ]; then echo "${path#"$mount"/}"; fi
    done
  done | sort -u
}

# cgroup_exists PATH: succeeds if any hierarchy has this cgroup.
cgroup_exists() {
  local mount
  for mount in "${CGROUP_MOUNTS[@]}"; do
    if [ -d "$mount/$1" ]; then return 0; fi
  done
  return 1
}

# make_cgroup PATH: creates a cgroup in every hierarchy, with all controllers enabled.
make_cgroup() {
  local mount part path
  mkdir -p "${CGROUP_MOUNTS[@]/%//$1}"
  for mount in "${CGROUP_MOUNTS[@]}"; do
    path=$mount
    for part in ${1//\// }; do
      delegate_controllers "$path"
      path="$path/$part"
      # A new v1 cpuset is empty, and accepts no process until it has CPUs and memory nodes.
      if [ -e "$path/cgroup.clone_children" ] && [ -e "$path/cpuset.cpus" ]; then copy_cpuset "$path"; fi
    done
  done
}

copy_cpuset() {
  local file
  echo 1 >"$1/cgroup.clone_children"
  for file in cpuset.cpus cpuset.mems; do
    [ -n "$(<"$1/$file")" ] || echo "$(<"${1%/*}/$file")" >"$1/$file"
  done
}

# delegate_controllers DIRECTORY: enables all controllers for the children of a v2 cgroup. The kernel allows this for the root
# cgroup and for cgroups without processes.
delegate_controllers() {
  local controller
  [ -e "$1/cgroup.subtree_control" ] || return 0
  for controller in $(<"$1/cgroup.controllers"); do
    echo "+$controller" >"$1/cgroup.subtree_control" 2>/dev/null || true
  done
}

# limit_cgroup PATH MEMORY: limits the memory of a cgroup, and the number of its threads as a kernel with this memory does. Dies if
# that fails, because the processes could then use all memory of the machine.
limit_cgroup() {
  local mount bytes memory_limited=no pids_limited=no
  bytes=$(numfmt --from=iec "$2")
  for mount in "${CGROUP_MOUNTS[@]}"; do
    if [ -e "$mount/$1/memory.max" ]; then echo 0 >"$mount/$1/memory.swap.max" 2>/dev/null || true; fi
    if echo "$bytes" 2>/dev/null >"$mount/$1/memory.max" || echo "$bytes" 2>/dev/null >"$mount/$1/memory.limit_in_bytes"; then
      memory_limited=yes
    fi
    if echo $((bytes / 131072)) 2>/dev/null >"$mount/$1/pids.max"; then pids_limited=yes; fi
  done
  [ $memory_limited$pids_limited = yesyes ] ||
    die "cannot limit the memory and the number of processes of the cgroup $1" "the kernel needs the controllers memory and pids"
}

# enter_cgroup PATH: moves the calling (sub)shell into a cgroup.
enter_cgroup() {
  local mount
  for mount in "${CGROUP_MOUNTS[@]}"; do
    echo "$BASHPID" >"$mount/$1/cgroup.procs" || die "cannot move a process into the cgroup $mount/$1"
  done
}

# is_in_cgroup PID PATH: succeeds if a process runs in this cgroup or below it. In cgroup v2, a zombie still names its cgroup.
is_in_cgroup() {
  local cgroups status
  { mapfile -t cgroups <"/proc/$1/cgroup" && read -r status <"/proc/$1/stat"; } 2>/dev/null || return 1
  [[ $status != *") Z "* && "${cgroups[*]} " == *"/$2"[/\ ]* ]]
}

# cgroup_pids PATH: lists the processes in a cgroup and below it.
cgroup_pids() {
  cgroup_exists "$1" || return 0
  { find "${CGROUP_MOUNTS[@]/%//$1}" -name cgroup.procs -exec cat {} + 2>/dev/null || true; } | sort -un
}

# kill_cgroup PATH: kills all processes in a cgroup and below it with SIGKILL, and waits until they have ended.
kill_cgroup() {
  local pids state deadline=$((SECONDS + WAIT_TIMEOUT))
  cgroup_exists "$1" || return 0
  # A frozen process ignores SIGKILL until it is thawed.
  while read -r state; do
    echo THAWED 2>/dev/null >"$state" || true
  done < <(find "${CGROUP_MOUNTS[@]/%//$1}" -name freezer.state 2>/dev/null)
  while pids=$(cgroup_pids "$1") && [ -n "$pids" ]; do
    # shellcheck disable=SC2086 # A list of numbers.
    kill -KILL $pids 2>/dev/null || true
    [ $SECONDS -lt $deadline ] ||
      die "processes do not end after SIGKILL: $(echo "$pids" | tr '\n' ' ')" "ps shows what they are waiting for"
    sleep 0.05
  done
}

remove_cgroup() {
  local deadline=$((SECONDS + WAIT_TIMEOUT))
  while cgroup_exists "$1"; do
    find "${CGROUP_MOUNTS[@]/%//$1}" -depth -type d -exec rmdir {} + 2>/dev/null || true
    cgroup_exists "$1" || break
    [ $SECONDS -lt $deadline ] || die "cannot remove the cgroup $1" "end the processes in it"
    sleep 0.05
  done
}

# --- bridge, registry and forwarder --------------------------------------------------------------------------------

add_netns() {
  netns_exists "$1" && return
  # `ip netns` creates /run/netns and mounts it. This file tells hack/down to remove both.
  if ! mountpoint -q /run/netns && [ ! -d /run/netns ]; then touch "$LAB_ROOT/.run-netns-is-ours"; fi
  ip netns add "$1"
  ip -n "$1" link set lo up
}

# Creates the bridge, in its own network namespace.
make_lan() {
  local ns
  ns=$(lan_ns)
  add_netns "$ns"
  if ! ip -n "$ns" link show br0 >/dev/null 2>&1; then
    # By default, a bridge has the lowest MAC address of its ports. That changes when a node is added or killed, and the other
    # nodes could not reach the registry until their ARP entries expire, for up to a minute.
    ip -n "$ns" link add br0 address "$(node_mac 0)" type bridge stp_state 0 forward_delay 0
    ip -n "$ns" addr add "$(host_ip $LAN_HOST)/24" dev br0
    add_ipv6_address "$ns" br0 "$(host_ip $LAN_HOST)"
    ip -n "$ns" link set br0 up
  fi
  make_cgroup "$(lan_cgroup)"
}

# start_service NAME COMMAND...: starts a background process for the cluster, unless it runs. It has a log and a PID file.
start_service() {
  local service=$1
  shift
  if is_service_running "$service"; then return; fi
  (
    enter_cgroup "$(lan_cgroup)"
    exec {LOCK_FD}>&-
    cd /
    exec setsid "$@" </dev/null >>"$LAB/$service.log" 2>&1
  ) &
  echo $! >"$LAB/$service.pid"
}

is_service_running() {
  local pid
  read -r pid 2>/dev/null <"$LAB/$1.pid" && is_in_cgroup "$pid" "$(lan_cgroup)"
}

start_registry() {
  local address
  address=$(registry_address)
  mkdir -p "$LAB/registry"
  cat >"$LAB/registry/config.yml" <<EOF
version: 0.1
log: {level: warn, accesslog: {disabled: true}}
storage:
  filesystem: {rootdirectory: $LAB/registry/data}
  delete: {enabled: true}
http: {addr: "$address"}
EOF
  start_service registry nsenter --net="/run/netns/$(lan_ns)" -- "$OUT/tools/docker-registry" serve "$LAB/registry/config.yml"
  wait_for "$WAIT_TIMEOUT" in_lan curl -sf -o /dev/null "http://$address/v2/" ||
    die "the registry does not answer on $address: $(tail -n 3 "$LAB/registry.log")" "see $LAB/registry.log"
}

# wait_for SECONDS COMMAND...: repeats a command until it succeeds. Fails after this time.
wait_for() {
  local deadline=$((SECONDS + $1))
  shift
  until "$@" 2>/dev/null; do
    [ $SECONDS -lt $deadline ] || return 1
    sleep 0.1
  done
}

# --- nodes ---------------------------------------------------------------------------------------------------------

node_exists() { [[ $1 =~ ^[1-9][0-9]?$ ]] && [ "$1" -le "$NODES" ]; }

# node_pid I: prints the process ID of a node's init. Fails if the node is down. The check of the cgroup detects an old PID file.
node_pid() {
  local pid
  read -r pid 2>/dev/null <"$LAB/n$1/pid" || return 1
  is_in_cgroup "$pid" "$(node_cgroup "$1")" || return 1
  echo "$pid"
}

# mount_disk I: creates the file system of the node's disk, if the cluster's nodes have disks of limited size, and mounts it.
mount_disk() {
  local image="$LAB/n$1/disk.img" device
  mkdir -p "$LAB/n$1/disk"
  if [ -z "$DISK_SIZE" ]; then return; fi
  if device=$(findmnt -n -o SOURCE --mountpoint "$LAB/n$1/disk"); then
    if ! grep -qsvx 0 "/sys/fs/ext4/${device#/dev/}/errors_count"; then return; fi
    umount "$LAB/n$1/disk"
    # A mount namespace of another cluster can keep the failed file system alive, which `mount` would reuse for the same file.
    cp --sparse=always "$image" "$image.new"
    mv "$image.new" "$image"
    # A card repairs its file system at the boot too. The exit code 1 means that errors were corrected.
    e2fsck -fy "$image" >>"$LAB/n$1.log" 2>&1 || [ $? = 1 ]
  fi
  if [ ! -e "$image" ]; then
    truncate -s "$DISK_SIZE" "$image.new"
    mkfs.ext4 -q -F -m 0 "$image.new"
    mv "$image.new" "$image"
  fi
  mount -o loop "$image" "$LAB/n$1/disk"
}

# write_system_files I: writes the files that a card image would contain, and the node's configuration. Keeps the node's state.
write_system_files() {
  local etc="$LAB/n$1/disk/etc" ip
  ip=$(node_ip "$1")
  mkdir -p "$etc/bramble" "$LAB/n$1/disk/"{var/lib/bramble,var/log,var/tmp,root,etc.work}
  ln -sfn /run "$LAB/n$1/disk/var/run"
  echo "node$1" >"$etc/hostname"
  printf '127.0.0.1 localhost\n%s node%s\n' "$ip" "$1" >"$etc/hosts"
  rm -f "$etc/resolv.conf"
  printf 'nameserver 10.0.0.10\nsearch default.svc.cluster.local svc.cluster.local cluster.local\n' >"$etc/resolv.conf"
  printf '%s' "$NAME $1 $(cat "$LAB/secret")" | sha256sum | cut -c1-32 >"$etc/machine-id"
  (
    umask 077
    cat >"$etc/bramble/config.toml" <<EOF
cluster_secret = "$(cat "$LAB/secret")"
cgroup_root = "/$(node_cgroup "$1")"
# No name server runs at this address, so lookups of names outside the cluster fail immediately.
upstream_dns = ["$(host_ip $LAN_HOST):53"]
$(print_ipv6_settings)
$(cat "$LAB/config.extra.toml" 2>/dev/null || true)

[registries."docker.io"]
mirrors = ["http://$(registry_address)"]

[registries."$(registry_address)"]
insecure = true
EOF
  )
}

# connect_node I: creates the node's network namespace and connects it to the bridge.
connect_node() {
  local ns
  ns=$(node_ns "$1")
  add_netns "$ns"
  if ip -n "$ns" link show eth0 >/dev/null 2>&1; then return; fi
  ip -n "$(lan_ns)" link add "n$1" type veth peer name eth0 address "$(node_mac "$1")" netns "$ns"
  ip -n "$(lan_ns)" link set "n$1" master br0 up
  ip -n "$ns" addr add "$(node_ip "$1")/24" dev eth0
  add_ipv6_address "$ns" eth0 "$(node_ip "$1")"
  ip -n "$ns" link set eth0 up
  ip -n "$ns" route add default via "$(host_ip $LAN_HOST)"
}

start_node() {
  if node_pid "$1" >/dev/null; then return; fi
  refuse_nested_cgroup
  if [ -n "$BOARD" ]; then mount_card "$1"; else mount_disk "$1"; fi
  write_system_files "$1"
  connect_node "$1"
  make_cgroup "$(node_cgroup "$1")/system"
  if [ -n "$MEMORY" ]; then limit_cgroup "$(node_cgroup "$1")" "$MEMORY"; fi
  if [ -n "$BOARD" ]; then
    limit_cpu "$1"
    limit_network "$1"
  fi
  mkdir -p "$LAB/n$1/root"
  rm -f "$LAB/n$1/pid"
  (
    enter_cgroup "$(node_cgroup "$1")/system"
    exec {LOCK_FD}>&-
    cd /
    # Under nohup, SIGHUP is ignored, and node-init could not handle it.
    exec setsid env --default-signal=HUP nsenter --net="/run/netns/$(node_ns "$1")" -- \
      unshare --mount --propagation private --uts --ipc --pid --fork \
      "$REPO/hack/lib/node-init" "$LAB" "$1" "$REPO" </dev/null >>"$LAB/n$1.log" 2>&1
  ) &
  { wait_for "$WAIT_TIMEOUT" has_node_started_or_failed "$1" $! && [ -s "$LAB/n$1/pid" ]; } ||
    die "node $1 did not start: $(tail -n 3 "$LAB/n$1.log")" "see $LAB/n$1.log"
}

# has_node_started_or_failed I PID: PID is the process that starts the node.
has_node_started_or_failed() { [ -s "$LAB/n$1/pid" ] || ! kill -0 "$2"; }

# kill_node I: simulates a power cut. The disk stays.
kill_node() {
  # Disconnect the network first. Otherwise the kernel would close the connections of the killed processes.
  ip -n "$(lan_ns)" link del "n$1" 2>/dev/null || true
  kill_cgroup "$(node_cgroup "$1")"
  if netns_exists "$(node_ns "$1")"; then ip netns del "$(node_ns "$1")"; fi
  remove_cgroup "$(node_cgroup "$1")"
  rm -f "$LAB/n$1/pid"
}

# run_on_node I COMMAND...: runs a command as root on a node, in the node's cgroup.
run_on_node() { (exec_on_node "$@"); }

# exec_on_node I COMMAND...: like run_on_node, but the command replaces the calling shell.
exec_on_node() {
  local node=$1 pid
  shift
  pid=$(node_pid "$node") || die "node $node of cluster $NAME does not run" "hack/node --name $NAME $node --start"
  enter_cgroup "$(node_cgroup "$node")/system"
  if [ -n "${LOCK_FD-}" ]; then exec {LOCK_FD}>&-; fi
  # shellcheck disable=SC2016 # Expanded by the shell on the node.
  exec nsenter -t "$pid" --mount --net --uts --ipc --pid -- \
    env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root USER=root \
    LANG=C.UTF-8 TERM="${TERM:-dumb}" BRAMBLE_KUBECTL=/usr/lib/bramble/kubectl \
    sh -c 'cd "$0" 2>/dev/null || cd /root; exec "$@"' "$PWD" "$@"
}

# stop_agent I COMMAND: runs a command on a node that ends the agent, whose process ID is in `$agent`. Waits for that, because an
# agent still answers requests while it shuts down.
stop_agent() {
  node_pid "$1" >/dev/null || die "node $1 is not running" "hack/node $1 --start"
  run_on_node "$1" timeout "$WAIT_TIMEOUT" sh -c "agent=\$(cat /run/agent.pid) && $2 &&
    while kill -0 \$agent 2>/dev/null; do sleep 0.05; done" ||
    die "the agent of node $1 could not be stopped" "see $LAB/n$1.log"
}

# The node's init passes SIGHUP on to the agent as SIGTERM.
restart_agent() { stop_agent "$1" "kill -HUP 1"; }

# --- removal -------------------------------------------------------------------------------------------------------

# thaw_disks: an interrupted benchmark can leave the file system of a node's disk frozen, and then SIGKILL does not end the
# processes that write to it. Disks that are directories belong to the file system of this machine, which is not touched.
thaw_disks() {
  local disk
  for disk in "$LAB"/n[0-9]*/disk; do
    # This fails if the file system is not frozen.
    if [ ! -L "$disk" ] && mountpoint -q "$disk"; then fsfreeze --unfreeze "$disk" 2>/dev/null || true; fi
  done
}

# Removes a cluster, also if it is incomplete.
remove_cluster() {
  local ns mount cgroup
  thaw_disks
  for cgroup in $(list_cluster_cgroups); do
    if [ "$cgroup" != "$(cards_cgroup)" ]; then kill_cgroup "$cgroup"; fi
  done
  for ns in /run/netns/"$NAME"-lan /run/netns/"$NAME"-n[0-9]*; do
    if [ -e "$ns" ]; then ip netns del "${ns##*/}" || rm -f "$ns"; fi
  done
  while read -r mount; do umount -l "$mount"; done < <(awk -v p="$LAB/" 'index($2, p) == 1 {print $2}' /proc/self/mounts | sort -r)
  kill_cgroup "$(cards_cgroup)"
  for cgroup in $(list_cluster_cgroups); do remove_cgroup "$cgroup"; done
  rm -rf --one-file-system -- "$LAB"
  rm -f "$LAB_ROOT/.$NAME.lock"
  remove_shared_resources
}

# Removes directories and cgroups that all clusters share, if this was the last cluster.
remove_shared_resources() {
  local mount
  if compgen -G "$LAB_ROOT/*" >/dev/null; then return; fi
  for mount in "${CGROUP_MOUNTS[@]}"; do
    if [ -d "$mount/bramble-lab" ]; then rmdir "$mount/bramble-lab" 2>/dev/null || true; fi
  done
  if [ -e "$LAB_ROOT/.run-netns-is-ours" ] && [ -z "$(ls -A /run/netns 2>/dev/null)" ]; then
    umount /run/netns 2>/dev/null || true
    rmdir /run/netns 2>/dev/null || true
    rm -f "$LAB_ROOT/.run-netns-is-ours"
  fi
  if ! compgen -G "$LAB_ROOT/.*.lock" >/dev/null; then rmdir "$LAB_ROOT" 2>/dev/null || true; fi
}

# shellcheck shell=bash
# Functions that boot a Linux system in namespaces, as a container. fresh-deb and fresh-install source this file
# after hack/lib/common.sh, and set `ROOT` (the system's root directory), `NAME` (a unique name), `INIT` (its first process) and
# `scratch` (a temporary directory).
# The system has its own processes, mounts, cgroups and network: one interface with the address 192.0.2.10 and no way out. It
# cannot set the clock or load kernel modules.
# shellcheck disable=SC2153,SC2154 # ROOT, NAME and scratch are set by the script.

BOOT_ADDRESS=192.0.2.10
INIT=(/sbin/init SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1)

# Lists the cgroup mounts of this machine: directory, file system type, options.
cgroup_mounts() { awk '$3 == "cgroup" || $3 == "cgroup2" { print $2, $3, $4 }' /proc/self/mounts; }

# Moves the current process into a new cgroup of each hierarchy. Its later child processes are in the same cgroups.
enter_cgroups() {
  local mount file
  while read -r mount _; do
    mkdir -p "$mount/$NAME"
    for file in cpuset.cpus cpuset.mems; do
      if [ -e "$mount/$file" ] && [ -z "$(cat "$mount/$NAME/$file")" ]; then
        cat "$mount/$file" >"$mount/$NAME/$file"
      fi
    done
    echo 0 >"$mount/$NAME/cgroup.procs"
  done < <(cgroup_mounts)
}

# Removes the system's cgroups. Fails while they contain processes.
remove_cgroups() {
  local mount left=0
  while read -r mount _; do
    [ ! -d "$mount/$NAME" ] || find "$mount/$NAME" -depth -type d -exec rmdir {} + 2>/dev/null || left=1
  done < <(cgroup_mounts)
  return "$left"
}

# Runs in the new namespaces: mounts the system's file systems, configures its network and starts its first process.
# Arguments: root directory, IP address, cgroup mounts, hostname, command.
# shellcheck disable=SC2016 # Expanded by the inner shell.
BOOT_SCRIPT='set -e
address=$2
cd "$1"
mount --rbind . .
cd "$1"
mount -t proc -o nosuid,nodev,noexec proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro,nosuid,nodev,noexec sysfs sys
while read -r directory type options; do
  if ! mountpoint -q sys/fs/cgroup && [ "$directory" != /sys/fs/cgroup ]; then mount -t tmpfs -o mode=755 cgroup sys/fs/cgroup; fi
  mkdir -p ".$directory"
  if [ "$type" = cgroup ]; then mount -t cgroup -o "${options#*relatime,}" cgroup ".$directory"; else mount -t cgroup2 cgroup2 ".$directory"; fi
done <<<"$3"
mount -t tmpfs -o mode=755,nosuid dev dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=0666,mode=0620,gid=5 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
while read -r name major minor; do mknod -m 666 "dev/$name" c "$major" "$minor"; done <<NODES
null 1 3
zero 1 5
full 1 7
random 1 8
urandom 1 9
tty 5 0
NODES
# A null device, not the console of this machine: systemd would disconnect other programs from the console.
mknod -m 600 dev/console c 1 3
mount -t tmpfs -o mode=1777 tmp dev/shm
mount -t tmpfs -o mode=755 run run
hostname "$4"
shift 4
ip link set lo up
ip link add eth0 type veth peer name wire
ip link set wire up
ip address add "$address/24" dev eth0
ip link set eth0 up
ip route add default via "${address%.*}.1"
mkdir -p run/old
pivot_root . run/old
umount -l /run/old
rmdir /run/old
exec /usr/bin/env -i container=other PATH=/usr/sbin:/usr/bin:/sbin:/bin \
  setpriv --bounding-set=-sys_time,-sys_module,-sys_rawio,-sys_boot,-mac_admin \
  "$@"'
# The system gets its own cgroups, because cgroup v2 enables controllers only below groups without processes.
# shellcheck disable=SC2016 # Expanded by the inner shell.
BOOT_IN_CGROUPS='enter_cgroups && exec unshare --cgroup bash -c "$0" "$@"'

# Boots the system and waits until it is up. Sets BOOTED_PID to the process ID of its init on this machine.
boot_system() {
  (
    export NAME
    export -f cgroup_mounts enter_cgroups
    exec unshare --mount --propagation private --pid --fork --kill-child --uts --ipc --net \
      bash -c "$BOOT_IN_CGROUPS" "$BOOT_SCRIPT" boot "$ROOT" "$BOOT_ADDRESS" "$(cgroup_mounts)" node1 "${INIT[@]}"
  ) </dev/null >"$scratch/boot.log" 2>&1 &
  UNSHARE_PID=$!
  wait_until print_init_pid || die "the system did not boot" "$(cat "$scratch/boot.log")"
  BOOTED_PID=$(print_init_pid)
  [ "${INIT[0]}" = /sbin/init ] || return 0
  wait_until is_systemd_running || {
    run_in_system systemctl --failed --no-legend || true
    die "systemd did not finish booting" "$(cat "$scratch/boot.log")"
  }
}

# Prints the process ID of the system's init, a child of unshare. Fails if it has not started yet.
print_init_pid() {
  local child
  child=$(cat "/proc/$UNSHARE_PID/task/$UNSHARE_PID/children" 2>/dev/null)
  child=${child%% *}
  [ -n "$child" ] || return 1
  case $(cat "/proc/$child/comm" 2>/dev/null) in systemd | init | reaper) echo "$child" ;; *) return 1 ;; esac
}

is_systemd_running() { [ "$(run_in_system systemctl is-system-running 2>/dev/null)" = running ]; }

# wait_until COMMAND...: repeats a command until it succeeds. The deadline only ends a test that hangs.
wait_until() {
  local deadline=$((SECONDS + 180))
  until "$@" >/dev/null; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 0.2
  done
}

# run_in_system COMMAND...: runs a command as root in the booted system.
run_in_system() {
  nsenter --target "$BOOTED_PID" --mount --uts --ipc --net --pid --cgroup -- \
    /usr/bin/env -i --chdir=/ HOME=/root LANG=C.UTF-8 DEBIAN_FRONTEND=noninteractive \
    PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
}

power_off() {
  # This also ends the system's init, and with it all processes of the PID namespace.
  if [ -n "${UNSHARE_PID-}" ]; then kill -KILL "$UNSHARE_PID" 2>/dev/null || true; fi
  wait 2>/dev/null || true
  wait_until remove_cgroups || note "could not remove the cgroups named $NAME"
}

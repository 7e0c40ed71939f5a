#!/bin/bash
# Runs the step that the argument names. Each pod is a shell that reads its commands from a pipe in $CONTROL.
set -eEu
trap 'echo "failed in line $LINENO: $BASH_COMMAND"' ERR
CONTROL=/run/memory-test
PODS=/sys/fs/cgroup/bramble/kubepods
ALLOWANCE='[1-9][0-9]*'

print_pod() {
  mkfifo "$CONTROL/$1"
  cat <<END
---
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  restartPolicy: Never
  volumes: [{name: usr, hostPath: {path: /usr}}, {name: control, hostPath: {path: $CONTROL}}]
  containers:
    - name: c
      image: example.org/hello:1
      command: [/bin/bash, -c, "exec /bin/bash <>/control/$1"]
      resources: {$2}
      volumeMounts: [{name: usr, mountPath: /usr, readOnly: true}, {name: control, mountPath: /control}]
END
}

pod_field() { kubectl get pod "$1" -o "jsonpath={$2}"; }
pod_cgroup() { find $PODS -name "pod$(pod_field "$1" .metadata.uid)"; }
swap_mib() { echo $(($(cat "$(pod_cgroup "$1")/memory.swap.current") >> 20)); }
wait_for_swap_limit() { until grep -Eqx "$1" $PODS/memory.swap.max; do sleep 1; done; }

# A pod that grows faster than the emulated processor compresses would rightly be evicted. The threshold is 96 MiB.
wait_for_compression() {
  local kibibytes
  while { read -r _ && read -r _ && read -r _ kibibytes _; } </proc/meminfo && ((kibibytes < 120 << 10)); do sleep 1; done
}

# Makes a pod keep this many further blocks of 16 MiB. `dd` fills its buffer, and then waits for a reader that has stopped.
allocate() {
  local reader="{ head -c1 >/dev/null; echo >/control/$1.done; exec sleep inf; }"
  [ -p "$CONTROL/$1.done" ] || mkfifo "$CONTROL/$1.done"
  for _ in $(seq "$2"); do
    echo "dd if=/control/text bs=16M count=1 | $reader &" 1<>"$CONTROL/$1"
    timeout 120 cat "$CONTROL/$1.done" >/dev/null
    wait_for_compression
  done
}

# Leaves as much memory as a release has on a board with 1 GB.
occupy_extra_memory() {
  mkdir /run/ballast
  mount -t ramfs ramfs /run/ballast
  head -c 880M /dev/zero >/run/ballast/file
}

check_protection() {
  grep -F '[zstd]' /sys/block/zram0/comp_algorithm
  grep -vx 0 /sys/fs/cgroup/system.slice/memory.min
  grep -vx 0 /sys/fs/cgroup/system.slice/bramble.service/memory.min
  wait_for_swap_limit "$ALLOWANCE"
  grep 'VmLck:.*[1-9]' "/proc/$(systemctl show -P MainPID bramble)/status"
}

start_pods() {
  mkdir $CONTROL
  seq -f %0255g 65536 >$CONTROL/text
  {
    print_pod guaranteed 'limits: {cpu: 500m, memory: 64Mi}'
    print_pod limited 'limits: {memory: 368Mi}'
    for name in idle1 idle2 idle3 leak leak2; do print_pod $name ''; done
  } | kubectl create --validate=false -f -
  kubectl wait --for=condition=Ready --timeout=10m pods --all
}

# Only the agent compresses a container with a limit. It begins with the largest container, so `limited` has to be that one.
check_idle_pods_exceed_the_memory() {
  allocate guaranteed 2
  allocate limited 22
  for name in idle1 idle2 idle3; do allocate $name 15; done
  [ "$(kubectl get pods | grep -c Running)" = 7 ]
  [ "$(swap_mib guaranteed)" = 0 ]
}

# The uncompressed pages alone stay below the limit.
check_limit_includes_compressed_pages() {
  [ "$(swap_mib limited)" -ge 8 ]
  echo 'dd if=/dev/zero bs=18M count=1 | sleep inf &' >$CONTROL/limited
  until [ "$(pod_field limited .status.phase)" = Failed ]; do sleep 5; done
  [ "$(pod_field limited ..terminated.reason)" = OOMKilled ]
}

check_only_the_leak_is_evicted() {
  echo 'while sleep 1; do dd if=/dev/urandom bs=8M count=1 iflag=fullblock | sleep inf & done' >$CONTROL/leak
  kubectl wait --for=jsonpath=.status.phase=Failed --timeout=10m pod leak
  [ "$(pod_field leak .status.reason)" = Evicted ]
  kubectl wait --for=condition=MemoryPressure=false --timeout=5m nodes --all
  [ "$(kubectl get pods | grep -c Running)" = 5 ]
}

# The paused agent stands for an agent that is starved or restarts. The machine itself must not run out of memory.
check_leak_is_contained_without_the_agent() {
  local agent cgroup
  agent=$(systemctl show -P MainPID bramble) cgroup=$(pod_cgroup leak2)
  head -c 1M /dev/urandom >$CONTROL/random
  kill -STOP "$agent"
  echo 'while cat /control/random{,,,}{,,,}; do :; done | dd bs=900M count=1 iflag=fullblock | sleep inf &' >$CONTROL/leak2
  while grep -qx 'populated 1' "$cgroup/cgroup.events"; do sleep 1; done
  # If the leak has stalled at the limit, the watchdog has replaced the agent, and the new agent has evicted the pod.
  kill -CONT "$agent" || true
  [[ $(dmesg) != *global_oom* ]]
  until [ "$(pod_field leak2 .status.phase)" = Failed ]; do sleep 5; done
  [[ $(pod_field leak2 ..reason) =~ OOMKilled|Evicted ]]
  [ "$(kubectl get pods | grep -c Running)" = 4 ]
}

check_swap_file_ends_swapping() {
  local file=/var/lib/bramble/swap
  (umask 077 && head -c 4M /dev/zero >$file)
  mkswap $file
  swapon $file
  wait_for_swap_limit 0
  swapoff $file
  wait_for_swap_limit "$ALLOWANCE"
}

check_setting_ends_swapping() {
  sed -i '1i pod_swap = false' /etc/bramble/config.toml
  systemctl restart bramble
  wait_for_swap_limit 0
}

"$1"

# shellcheck shell=bash
# Shows the state of the node at a login.

# An agent that hangs must not keep its owner from the shell.
bramble_print_state() { timeout --foreground 10 kube-config info --brief; }

# The screen logs in before the agent runs, so it follows the state until a key is pressed.
bramble_follow_state() {
  local delay=5 shown="" state
  while :; do
    state=$(bramble_print_state 2>&1)
    if [ "$state" != "$shown" ]; then
      printf '\n%s\n\nPress Enter for a shell.\n' "$state"
      shown=$state delay=5
    fi
    # A status above 128 means that the time has passed.
    read -r -s -n 1 -t "$delay"
    [ $? -gt 128 ] || return 0
    # Each list of problems costs a request to each node.
    delay=$((delay < 150 ? delay * 2 : 300))
  done
}

case $- in
  *i*)
    if [ "$(tty)" = /dev/tty1 ]; then bramble_follow_state; else bramble_print_state; fi
    echo
    ;;
esac
unset -f bramble_print_state bramble_follow_state

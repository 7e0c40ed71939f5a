# shellcheck shell=bash
# Shows the result of an upgrade of the last three days, because its reboot has closed the user's connection.
# `kube-config upgrade` empties failed-update.log when it installs an update, so a successful update is shown too.
case $- in
  *i*)
    if [ -n "$(find /var/log/bramble/cluster-upgrade.json /var/log/bramble/failed-update.log -mtime -3 2>/dev/null)" ]; then
      echo "This node had an upgrade recently (kube-config upgrade --status):"
      kube-config upgrade --status 2>&1 | sed 's/^/  /'
      echo
    fi
    ;;
esac

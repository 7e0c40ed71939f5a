# shellcheck shell=bash
# Functions that install a minimal Debian into a directory. fresh-debian, fresh-deb and fresh-script source this
# file after hack/lib/common.sh, and set `ROOT` (the new root directory) and `scratch` (a temporary directory).
# shellcheck disable=SC2154 # scratch is set by the script.

# Prints the address of the Debian mirror that this machine uses.
print_debian_mirror() {
  local address
  # shellcheck disable=SC2016 # apt expands `$(REPO_URI)`.
  address=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' 'Label: Debian' | head -n 1)
  echo "${address:-http://deb.debian.org/debian}"
}

# Unpacks mmdebstrap, without installing it on this machine.
fetch_mmdebstrap() {
  (cd "$scratch" && apt-get -qq -o APT::Sandbox::User=root download mmdebstrap) ||
    die "apt cannot fetch mmdebstrap" "apt-get update; check the network"
  dpkg-deb -x "$scratch"/mmdebstrap*.deb "$scratch/mmdebstrap"
}

# install_debian SUITE [PACKAGE,PACKAGE...]: installs the essential packages, apt and the given packages.
install_debian() {
  step "installing $1 from $(print_debian_mirror)"
  unshare --mount --propagation private \
    perl "$scratch/mmdebstrap/usr/bin/mmdebstrap" --quiet --mode=root --variant=apt --include="ca-certificates${2:+,$2}" \
    "$1" "$ROOT" "$(print_debian_mirror)" || die "$1 could not be installed"
  cp /etc/resolv.conf /etc/hosts "$ROOT/etc"
  cp /etc/ssl/certs/ca-certificates.crt "$ROOT/etc/ssl/certs/ca-certificates.crt"
}

# install_bootable_debian SUITE [PACKAGE,PACKAGE...]: installs a system that boot.sh can boot.
install_bootable_debian() {
  local unit
  install_debian "$1" "systemd-sysv${2:+,$2}"
  echo node1 >"$ROOT/etc/hostname"
  # D-Bus cannot start in these namespaces, because it may not raise limits. The tests need none of these units.
  for unit in console-getty.service dbus.service dbus.socket systemd-logind.service; do
    ln -s /dev/null "$ROOT/etc/systemd/system/$unit"
  done
}

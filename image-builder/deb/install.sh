#!/bin/sh
# Installs Bramble @VERSION@ on Raspberry Pi OS, Debian or Ubuntu. Arguments are a command of kube-config that runs afterwards:
#   sudo sh install.sh
#   sudo sh install.sh enable-master
#   sudo sh install.sh enable-worker ADDRESS --token TOKEN
# hack/release fills in the version, the address and the keys.

# The shell runs nothing before it has read the closing brace in the last line, so an incomplete download has no effect.
{
  set -eu
  export LC_ALL=C PATH="$PATH:/usr/sbin:/sbin"

  VERSION='@VERSION@'
  BASE_URL='@BASE_URL@'
  # Ed25519 keys as in a PEM file, separated by blanks.
  PUBLIC_KEYS='@PUBLIC_KEYS@'
  # The arguments of the command that waits for a reboot. They can contain a token.
  PENDING_COMMAND=/etc/bramble/pending-command
  PENDING_UNIT=/etc/systemd/system/bramble-pending-command.service

  fail() {
    printf 'install.sh: %s\n' "$1" >&2
    exit 1
  }

  has() { command -v "$1" >/dev/null; }

  check_system() {
    [ "$(id -u)" = 0 ] || fail "needs root: run it with sudo"
    if ! has dpkg || ! has apt-get; then fail "needs Raspberry Pi OS, Debian or Ubuntu; a Bramble card uses kube-config upgrade"; fi
    [ -d /run/systemd/system ] || fail "this system does not run systemd, which the package needs"
    case $(dpkg --print-architecture) in
      armhf | arm64 | amd64) ;;
      *) fail "there is no package for $(dpkg --print-architecture), only for armhf, arm64 and amd64" ;;
    esac
    [ "$(uname -m)" != armv6l ] || fail "the Pi 1 and the first Pi Zero are not supported: the package needs ARMv7"
    has curl || has wget || fail "needs curl or wget: apt-get install curl"
    has openssl || fail "needs openssl to verify the download: apt-get install openssl"
    case $(openssl version) in
      "OpenSSL "[01].*) fail "needs OpenSSL 3 to verify the download, as in Debian 12 and Ubuntu 24.04: upgrade this system" ;;
    esac
  }

  # download NAME: copies a file of the release to the current directory.
  download() {
    if has curl; then
      curl -fsSL --retry 3 --connect-timeout 30 --speed-limit 1 --speed-time 60 -o "$1" "$BASE_URL/$1"
    else
      wget -nv --tries 4 --timeout 60 -O "$1" "$BASE_URL/$1"
    fi || fail "cannot download $BASE_URL/$1"
  }

  has_valid_signature() {
    for key in $PUBLIC_KEYS; do
      printf '%s\n' '-----BEGIN PUBLIC KEY-----' "$key" '-----END PUBLIC KEY-----' >key.pem
      if openssl pkeyutl -verify -rawin -pubin -inkey key.pem -in SHA256SUMS -sigfile SHA256SUMS.sig >/dev/null 2>&1; then
        return 0
      fi
    done
    return 1
  }

  install_package() {
    package="bramble_${VERSION}_$(dpkg --print-architecture).deb"
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT
    trap 'exit 1' HUP INT TERM
    chmod 755 "$directory" # apt reads the package as the user _apt.
    cd "$directory"
    download SHA256SUMS
    download SHA256SUMS.sig
    has_valid_signature || fail "$BASE_URL/SHA256SUMS is not signed by a key of this script; nothing was installed"
    # The name contains the version, so the checksums of another release do not pass.
    cut -d' ' -f3- SHA256SUMS | grep -qxF "$package" || fail "$BASE_URL/SHA256SUMS does not list $package; nothing was installed"
    echo "Downloading $BASE_URL/$package"
    download "$package"
    grep -qxF "$(sha256sum "$package")" SHA256SUMS || fail "$package does not match its signed checksum; nothing was installed"
    echo "Signature and checksum are correct."
    export DEBIAN_FRONTEND=noninteractive
    apt-get -qq update || echo "install.sh: apt-get update failed; continuing with the old package lists" >&2
    # A new system may still be installing its own updates.
    apt-get -q -y -o DPkg::Lock::Timeout=300 install "./$package" || fail "apt-get could not install $package; the reason is above"
    cd /
  }

  # Raspberry Pi OS boots without the memory controller of cgroups. kube-config enables it for the next boot, and fails.
  is_reboot_needed() {
    grep -qsw cgroup_enable=memory /boot/firmware/cmdline.txt /boot/cmdline.txt && ! grep -qw cgroup_enable=memory /proc/cmdline
  }

  # run_after_reboot ARGUMENTS...: a unit runs kube-config until the node is in a cluster, and then deletes itself.
  run_after_reboot() {
    mkdir -p "${PENDING_COMMAND%/*}"
    (umask 077 && printf '%s\0' "$@" >"$PENDING_COMMAND")
    cat >"$PENDING_UNIT" <<UNIT
[Unit]
Description=Run the command of Bramble's install script that needed a reboot
Wants=bramble.service network-online.target
After=bramble.service network-online.target
ConditionPathExists=$PENDING_COMMAND
ConditionPathExists=/usr/bin/kube-config
StartLimitIntervalSec=1h
StartLimitBurst=20

[Service]
Type=exec
ExecStart=/bin/sh -c '{ [ -e /var/lib/bramble/node.json ] || xargs -0 -a $PENDING_COMMAND /usr/bin/kube-config; } && systemctl --no-reload disable %n && rm $PENDING_COMMAND $PENDING_UNIT'
Restart=on-failure
RestartSec=15

[Install]
WantedBy=multi-user.target
UNIT
    systemctl --quiet enable "${PENDING_UNIT##*/}"
    sync
    echo "Type 'sudo reboot'. kube-config $1 then runs automatically; 'sudo journalctl -u ${PENDING_UNIT##*/}' shows its output."
  }

  main() {
    case "${1-}" in
      "" | enable-master | enable-worker) ;;
      *) fail "usage: install.sh [enable-master | enable-worker ADDRESS --token TOKEN]" ;;
    esac
    check_system
    install_package
    # The package's own /usr/local/bin/kubectl only runs the stock one.
    [ -e /usr/bin/kubectl ] || [ -e /snap/bin/kubectl ] || [ ! -L /usr/local/bin/kubectl ] ||
      echo "This system has no kubectl. On Ubuntu, install it with: sudo snap install kubectl --classic"
    [ $# -gt 0 ] || return 0
    if [ -e "$PENDING_UNIT" ]; then
      systemctl --quiet disable --now "${PENDING_UNIT##*/}"
      rm -f "$PENDING_COMMAND" "$PENDING_UNIT"
    fi
    status=0
    kube-config "$@" || status=$?
    # 2 is the status of a wrong command line, which a reboot does not correct.
    if [ "$status" = 0 ] || [ "$status" = 2 ] || ! is_reboot_needed; then return "$status"; fi
    run_after_reboot "$@"
  }

  main "$@" </dev/null
}

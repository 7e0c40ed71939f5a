# Builds the images with the layer raspberry-pi-kernel from today's packages, and boots the Pi 4's image in QEMU.
# See docs/how-to/cards/image.md.
name: Raspberry Pi's kernel

on:
  workflow_dispatch:
  schedule:
    - cron: "41 3 * * 3"
  push:
    branches: [main]
    paths:
      - .github/workflows/raspberry-pi-kernel.yml
      - image-builder/layers/raspberry-pi-kernel/**
      - tests/qemu/tests/raspberry_pi_kernel.rs
  pull_request:
    paths:
      - .github/workflows/raspberry-pi-kernel.yml
      - image-builder/layers/raspberry-pi-kernel/**
      - tests/qemu/tests/raspberry_pi_kernel.rs

permissions:
  contents: read

env:
  LAYER: image-builder/layers/raspberry-pi-kernel
  CARGO_INCREMENTAL: 0

defaults:
  run:
    shell: bash

jobs:
  boot:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # hack/setup installs Debian's packages.
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the tools
        run: for part in --packages --image --qemu; do hack/setup "$part"; done
      # The Pi 3 and the Pi 4 share a lock.
      - name: Lock the packages
        run: |
          for board in rpi-4 rpi-5; do
            cargo run --locked -p image-builder -- lock "$board" --layer "$LAYER" --refresh
          done
      - name: Build the images
        run: hack/image rpi-3 rpi-4 rpi-5 --layer "$LAYER" --quick
      - name: Boot the image of the Pi 4
        run: |
          images=("$PWD"/out/bramble-rpi-4-*.img)
          BRAMBLE_IMAGE=${images[0]} cargo test --locked -p qemu --test cards -- --ignored --nocapture raspberry_pi_kernel::
      - name: Keep the locks and the log of the console
        if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: raspberry-pi-kernel
          path: |
            ${{ env.LAYER }}/locks
            out/qemu/*.log

name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # hack/setup installs Debian's packages. All workflows name the same image, so a release has the compilers that were
      # tested: this one for amd64, and that of image-builder/toolchain/rust.toml for ARM.
      # hack/check reads the version from the next line, and fails at a warning only with this version.
      image: rust:1.100.1-bookworm
      # The tests create namespaces, mounts and cgroups.
      options: --privileged --cgroupns=host --init
      # Their overlays cannot keep changes on the container's own overlay.
      volumes: [/tmp, /var/tmp, /var/lib/bramble-lab]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v6
        with: { node-version: 26, package-manager-cache: false }
      - run: rustup component add clippy rustfmt
      # What .ci/run runs, and the image of a Pi 3.
      - run: hack/test --ci --card
        env:
          CARGO_INCREMENTAL: 0

  # hack/check runs actionlint only where micromamba can install it.
  workflows:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: docker://rhysd/actionlint:1.7.12

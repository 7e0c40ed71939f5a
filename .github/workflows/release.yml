# Publishes the release of a tag such as v0.2.0. See docs/internals/development/release.md.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

env:
  BASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
  # The repository variable lets an urgent release go ahead while the refresh of the locks fails.
  LOCK_OPTION: ${{ vars.ALLOW_OLD_LOCKS == 'true' && '--allow-old-locks' || '' }}

defaults:
  run:
    shell: bash

jobs:
  # Only `check` and `sign` get the private key. They compile nothing.
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    steps:
      - uses: actions/checkout@v4
        with:
          # hack/release compares the key with those of the previous tag.
          fetch-depth: 0
          persist-credentials: false
      - name: Check the version, the locks and the signing key
        env:
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
        run: |
          [ -n "$RELEASE_KEY" ] || { echo "The environment release has no secret RELEASE_KEY." >&2 && exit 1; }
          trap 'rm -f "$RUNNER_TEMP/key.pem"' EXIT
          (umask 077 && printenv RELEASE_KEY >"$RUNNER_TEMP/key.pem")
          unset RELEASE_KEY
          hack/release "${GITHUB_REF_NAME#v}" --step check --key "$RUNNER_TEMP/key.pem" ${LOCK_OPTION:+"$LOCK_OPTION"}

  test:
    needs: check
    uses: ./.github/workflows/ci.yml

  build:
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The programs need at most the C library that they are built with, so this is the oldest supported Debian.
    # It has no standard library for ARM, so the compiler for ARM is that of image-builder/toolchain/rust.toml, as in ci.yml.
    container: rust:1.100.1-bookworm
    strategy:
      matrix:
        arch: [armhf, arm64, amd64]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the tools
        run: |
          hack/setup --packages
          hack/setup --image
      - name: Compile and pack
        env:
          ARCH: ${{ matrix.arch }}
        run: >-
          hack/release "${GITHUB_REF_NAME#v}" --base-url "$BASE_URL" --out out/files
          --arch "$ARCH" --step compile --step pack ${LOCK_OPTION:+"$LOCK_OPTION"}
      - uses: actions/upload-artifact@v4
        with:
          name: files-${{ matrix.arch }}
          path: out/files
          if-no-files-found: error
      - if: matrix.arch == 'amd64'
        uses: actions/upload-artifact@v4
        with:
          name: image-builder
          path: target/debug/image-builder
          if-no-files-found: error

  sign:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    steps:
      - uses: actions/checkout@v4
        with:
          # hack/release compares the key with those of the previous tag.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: image-builder
          path: out
      # One after the other, because each has the same key files.
      - uses: actions/download-artifact@v4
        with: { name: files-armhf, path: out/files }
      - uses: actions/download-artifact@v4
        with: { name: files-arm64, path: out/files }
      - uses: actions/download-artifact@v4
        with: { name: files-amd64, path: out/files }
      - name: Sign
        env:
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
        run: |
          trap 'rm -f "$RUNNER_TEMP/key.pem"' EXIT
          (umask 077 && printenv RELEASE_KEY >"$RUNNER_TEMP/key.pem")
          unset RELEASE_KEY
          chmod +x out/image-builder
          hack/release "${GITHUB_REF_NAME#v}" --base-url "$BASE_URL" --out out/files \
            --step sign --key "$RUNNER_TEMP/key.pem" --image-builder out/image-builder
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: out/files
          compression-level: 0
          if-no-files-found: error

  boot:
    needs: sign
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the tools
        run: |
          hack/setup --packages
          hack/setup --image
          hack/setup --qemu
      - uses: actions/download-artifact@v4
        with: { name: release, path: out/files }
      - name: Boot each image, and install its update
        run: hack/release "${GITHUB_REF_NAME#v}" --step boot --out out/files

  publish:
    needs: boot
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with: { name: release, path: out/files }
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          cat >out/notes.md <<NOTES
          * **Cards**: open [bramble.rpi-imager-manifest]($BASE_URL/bramble.rpi-imager-manifest) with Raspberry Pi Imager 2.
          * **Raspberry Pi OS, Debian, Ubuntu**: \`curl -fsSL $BASE_URL/install.sh | sudo sh -s enable-master\`
          * **Update index**: $GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/latest/download/update-index.json

          [Install]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/get-started/install.md),
          [changes]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)
          NOTES
          # A draft until all files are there, so that nodes never see an index without its bundles.
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Bramble ${GITHUB_REF_NAME#v}" \
            --notes-file out/notes.md out/files/*
          gh release edit "$GITHUB_REF_NAME" --draft=false

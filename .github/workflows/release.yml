# Publishes the release of a tag such as v0.2.0. See docs/how-to/release.md.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

env:
  BASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

defaults:
  run:
    shell: bash

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The programs need at most the C library that they are built with, so this is the oldest supported Debian.
    container: rust:1.95-bookworm
    strategy:
      matrix:
        arch: [armhf, arm64, amd64]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag is the version in Cargo.toml
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the tools
        run: |
          hack/setup --packages
          hack/setup --image
          rustup target add aarch64-unknown-linux-gnu armv7-unknown-linux-gnueabihf
      - name: Compile and pack
        env:
          ARCH: ${{ matrix.arch }}
        run: >-
          hack/release "${GITHUB_REF_NAME#v}" --base-url "$BASE_URL" --out out/files
          --arch "$ARCH" --step compile --step pack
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

  # The only job that gets the private key. It compiles nothing.
  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write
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
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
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

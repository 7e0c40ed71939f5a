# Builds a card image for the owner of a fork, and publishes it there. See docs/get-started/install.md.
name: Card image

on:
  workflow_dispatch:
    inputs:
      board:
        description: The image, such as rpi-3 for a Pi 3 or a Zero 2 W
        type: choice
        options: [rpi-2, rpi-3, rpi-4, rpi-5]
        default: rpi-4

permissions:
  contents: read

env:
  TAG: card-${{ github.run_number }}-${{ github.run_attempt }}

defaults:
  run:
    shell: bash

jobs:
  card:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The token is given only to the last step, so the container does not get it.
    permissions:
      contents: write
    env:
      BOARD: ${{ inputs.board }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build
        run: >-
          docker run --rm -v "${PWD}:/src" -v bramble:/cache docker.io/library/rust:1.100.1-bookworm
          /src/image-builder/in-container "${PWD}" "$BOARD"
          --base-url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$TAG"
      # The files of a fork are public, so the private key ends with this job.
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          cp update-key.pub.pem "out/key-$BOARD.pem"
          cat >"$RUNNER_TEMP/notes.md" <<NOTES
          * **New cards**: download the \`.rpi-imager-manifest\` file, and open it with Raspberry Pi Imager 2.
          * **Running cards**: copy \`key-$BOARD.pem\` to \`/etc/bramble/update-keys\` on each node, and install the \`.update\` file.

          [Install]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA/docs/get-started/install.md),
          [upgrade]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA/docs/how-to/care/upgrade.md#without-a-web-server)
          NOTES
          # Cards look for their update index in the latest release, and a prerelease never counts as the latest.
          gh release create "$TAG" --prerelease --target "$GITHUB_SHA" --title "Card image $BOARD" \
            --notes-file "$RUNNER_TEMP/notes.md" out/* >>"$GITHUB_STEP_SUMMARY"

# Proposes today's Debian packages in a pull request. See docs/internals/development/release.md.
name: Refresh the Debian locks

on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency: refresh-locks

defaults:
  run:
    shell: bash

jobs:
  # A pull request of a workflow starts no other workflow, so this job runs the tests of ci.yml, in the same container.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --cgroupns=host --init
      volumes: [/tmp, /var/tmp, /var/lib/bramble-lab]
    env:
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v6
        with: { node-version: 26, package-manager-cache: false }
      - name: Install the tools
        run: |
          rustup component add clippy rustfmt
          hack/setup --packages
          hack/setup --image
      - name: Refresh the locks
        run: |
          mkdir -p out/refresh
          hack/release --step refresh | tee out/refresh/changes.txt
          git diff >out/refresh/locks.patch
      - uses: actions/upload-artifact@v4
        with:
          name: refresh
          path: out/refresh
          if-no-files-found: error
      - name: Test, and boot cards
        run: hack/test --ci --card
      - name: Build the images of all locks
        run: |
          for lock in image-builder/locks/*.toml image-builder/layers/*/locks/*.toml; do
            layer=()
            [[ $lock != image-builder/layers/* ]] || layer=(--layer "${lock%/locks/*}")
            mapfile -t boards < <(sed -n '/^\[\[board\]\]$/{n;s/^name = "\(.*\)"$/\1/p}' "$lock")
            hack/image "${boards[@]}" "${layer[@]}" --quick
            rm out/bramble-*-quick*
          done

  # The only job that can write to the repository. It runs none of the downloaded programs.
  propose:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
      pull-requests: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with: { name: refresh, path: out }
      - name: Open or update the pull request
        env:
          GH_TOKEN: ${{ github.token }}
          TITLE: Refresh the Debian locks
        run: |
          [ -s out/locks.patch ] || exit 0
          git apply --index --include='image-builder/*locks/*.toml' --include='image-builder/toolchain/*.toml' out/locks.patch
          git -c user.name='github-actions[bot]' -c user.email='41898282+github-actions[bot]@users.noreply.github.com' \
            commit -m "$TITLE" -m "The next release gets Debian's current security fixes."
          git push --force origin HEAD:refs/heads/refresh-locks
          {
            echo "[Built and tested]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/actions/runs/$GITHUB_RUN_ID) with these changes:"
            # GitHub limits a description to 65536 characters.
            printf '~~~\n%s\n~~~\n' "$(head -c 60000 out/changes.txt)"
          } >out/body.md
          number=$(gh pr list --head refresh-locks --json number,isCrossRepository --jq 'map(select(.isCrossRepository | not))[0].number // empty')
          if [ -n "$number" ]; then
            gh pr edit "$number" --body-file out/body.md
          else
            gh pr create --head refresh-locks --base "$GITHUB_REF_NAME" --title "$TITLE" --body-file out/body.md
          fi

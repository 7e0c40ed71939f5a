# shellcheck shell=bash
# Runs the parts of a long test on one commit, and records them, so that the next run continues with the others. The part `a-b`
# is the caller's function `run_part_a_b`. Source this file after hack/lib/common.sh.

# The directory with the file `runs`, which has a line "PART OUTCOME SECONDS" for each run of a part, and with a log of each part.
records=""
# Empty if the results do not count, because the checkout has changes.
tested_commit=""

# Prints the commit of the checkout. Fails if a file differs from the commit.
print_unchanged_commit() {
  local changes
  changes=$(git -C "$REPO" status --porcelain) && [ -z "$changes" ] && git -C "$REPO" rev-parse HEAD
}

# open_records_of_commit: fails if a file differs from the commit.
open_records_of_commit() {
  tested_commit=$(print_unchanged_commit) || return 1
  open_records "$OUT/release-tests/$tested_commit"
}

# open_records DIRECTORY
open_records() {
  records=$1
  mkdir -p "$records"
  touch "$records/runs"
}

has_passed() { grep -q "^$1 passed " "$records/runs"; }

has_checkout_changed() { [ -n "$tested_commit" ] && [ "$(print_unchanged_commit)" != "$tested_commit" ]; }

record_running_part() {
  if [ "$outcome" != passed ]; then current_step+=" (FAILED)"; fi
  end_step
  if has_checkout_changed; then
    rm -f "$records/$running_part.log" # The log can list tests that passed with other files.
  else
    echo "$running_part $outcome $((SECONDS - part_start_seconds))" >>"$records/runs"
  fi
}

# run_part PART: the subshell keeps the variables of a part, and its failure, from the next parts.
run_part() (
  set -e
  running_part=$1 outcome=unfinished part_start_seconds=$SECONDS
  trap 'exit 130' INT
  trap 'exit 143' TERM
  trap record_running_part EXIT
  "run_part_${running_part//-/_}"
  outcome=passed
)

# run_remaining_parts PART...: runs the parts that have not passed, also after one of them has failed.
run_remaining_parts() {
  local part failed_parts=()
  for part in "$@"; do
    if has_passed "$part"; then continue; fi
    # In a condition such as `run_part || ...`, bash would ignore the errors within the part.
    set +e
    run_part "$part"
    set -e
    if has_checkout_changed; then
      die "the checkout changed during the part $part, so its result does not count" "return to $tested_commit to continue"
    fi
    has_passed "$part" || failed_parts+=("$part")
  done
  [ "${#failed_parts[@]}" = 0 ] || die "these parts failed: ${failed_parts[*]}"
}

# print_parts PART...: prints the state of each part, and the time of all its runs.
print_parts() {
  printf '\nParts of %s:\n' "${tested_commit:-a checkout with changes}"
  awk -v names="$*" '
    { outcome[$1] = $2; seconds[$1] += $3; runs[$1]++; total += $3 }
    END {
      count = split(names, parts)
      for (i = 1; i <= count; i++) {
        part = parts[i]
        state = (part in outcome) ? outcome[part] : "not run"
        printf "%8.1f min  %s: %s%s\n", seconds[part] / 60, part, state, (runs[part] > 1 ? " after " runs[part] " runs" : "")
      }
      printf "%8.1f min  total\n", total / 60
    }' "$records/runs"
}

# shellcheck shell=bash
# Sourced by scripts/test: runs steps under time limits, counts their results and prints the summary.

if [[ ! ${NETSY_TEST_MINUTES:-1} =~ ^[1-9][0-9]*$ ]]; then
  echo "NETSY_TEST_MINUTES is ${NETSY_TEST_MINUTES@Q}: set it to a whole number of minutes" >&2
  exit 2
fi
end=$((${NETSY_TEST_MINUTES:-1440} * 60))
passed=0
failed=0
failures=()
panics=()
untested=()
timings=()
slowest=()
log="$(mktemp)"
trap 'rm -f "$log"' EXIT

# scripts/limited also kills what a step leaves running, but Python is optional.
if python3 -c 'import ctypes' 2>/dev/null; then
  limiter=(scripts/limited)
else
  limiter=(timeout --verbose --kill-after=10)
fi

duration() {
  printf '%3d min %02d s' $(($1 / 60)) $(($1 % 60))
}

# run NAME MINUTES COMMAND...: runs the command within its own time limit and the overall one.
run() {
  local start=$SECONDS seconds=$(($2 * 60)) left=$((end > SECONDS ? end - SECONDS : 1))
  echo "== $1"
  (
    # timeout starts a process group, which Ctrl-C would not reach.
    "${limiter[@]}" $((seconds < left ? seconds : left)) "${@:3}" 2>&1 &
    trap 'kill $!' INT TERM HUP
    wait $!
  ) | tee "$log"
  local status=${PIPESTATUS[0]} lines
  timings+=("$(duration $((SECONDS - start)))  $1")
  echo "== ${timings[-1]}"
  # The last form is that of testing/deploy/check/run; cargo's ignored tests are run elsewhere.
  mapfile -t lines < <(sed -nE 's/^not tested: //p; s/^    skipped: /scenarios: /p
    s/^test ((container|systemd|pods)::.*) \.\.\. ignored, /\1: /p' "$log" | sort -u)
  untested+=("${lines[@]}")
  return "$status"
}

# step NAME MINUTES COMMAND...: one check that passes or fails as a whole.
step() {
  if run "$@"; then
    passed=$((passed + 1))
  else
    failed=$((failed + 1))
    failures+=("$1")
    local reasons
    mapfile -t reasons < <(sed -nE 's/^went wrong: //p' "$log")
    failures+=("${reasons[@]}")
    echo "FAILED: $1" >&2
    return 1
  fi
}

# tests NAME MINUTES COMMAND...: a run of cargo's test runner, whose tests are counted one by one.
tests() {
  run "$@"
  local status=$?
  local p f
  p=$(sed -nE 's/^test result: .* ([0-9]+) passed; .*/\1/p' "$log" | awk '{ sum += $1 } END { print sum + 0 }')
  f=$(sed -nE 's/^test result: .* ([0-9]+) failed; .*/\1/p' "$log" | awk '{ sum += $1 } END { print sum + 0 }')
  # A program of tests that was ended by a signal closes with no result.
  f=$((f + $(grep -c "process didn't exit successfully: .*(signal: " "$log")))
  passed=$((passed + p))
  failed=$((failed + f))
  local names
  mapfile -t names < <(sed -nE "s/^test (.*) \.\.\. FAILED( <.*>)?$/\1/p; s/^went wrong: //p
    s/^ *process didn't exit successfully: .*\/([^/]*)-[0-9a-f]+\`.* \((signal: .*)\)$/\1: ended by a \2/p" "$log" | sort -u)
  failures+=("${names[@]}")
  mapfile -t -O "${#slowest[@]}" slowest < <(sed -nE 's/^test (.*) \.\.\. \w+ <([0-9]+)\.[0-9]+s>$/\2 s  \1/p' "$log" | sort -rn | head -n 20)
  # The summary repeats these, because a long log may be cut to its tail.
  if [[ $f -gt 0 ]]; then
    mapfile -t -O "${#panics[@]}" -n 20 panics < <(grep -aA3 "^thread '.* panicked at " "$log" | cut -c1-400)
  fi
  # A run that broke off without naming a failed test is a failure all the same.
  if [[ $status -ne 0 && $f -eq 0 ]]; then
    failed=$((failed + 1))
    failures+=("$1: ended with status $status")
    echo "FAILED: $1 ended with status $status" >&2
  fi
  # A filter that matches nothing shows nothing.
  if [[ $status -eq 0 && $p -eq 0 ]]; then
    failed=$((failed + 1))
    failures+=("$1: ran no test")
    echo "FAILED: $1 ran no test" >&2
  fi
}

# Prints the summary and exits with the verdict.
finish() {
  [[ ${#slowest[@]} -eq 0 ]] || printf '%s\n' "" "The slowest tests:" "${slowest[@]/#/  }"
  printf '%s\n' "" "${timings[@]}" "$(duration $SECONDS)  total" "${panics[@]}"
  [[ ${#untested[@]} -eq 0 ]] || printf 'not tested: %s\n' "${untested[@]}" | sort -u
  [[ ${#failures[@]} -eq 0 ]] || printf 'FAILED: %s\n' "${failures[@]}"
  echo "$passed passed, $failed failed"
  [[ $failed -eq 0 && $passed -gt 0 ]]
  exit
}

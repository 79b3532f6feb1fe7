# shellcheck shell=bash
# Shared by the `run` scripts of conformance/ and by scripts/test-bucket: tools, isolation and reporting.

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
tools="${NETSY_TOOLS:-$root/.tools}"

die() {
  echo "$0: $1" >&2
  exit 2
}

need() {
  local program
  for program; do
    command -v "$program" >/dev/null || die "'$program' is not in PATH: install it"
  done
}

# install_once DIRECTORY COMMAND...: runs the command unless an earlier run completed the directory.
install_once() (
  exec 9>"$tools/conformance.lock"
  flock 9
  [[ ! -e "$1/.complete" ]] || exit 0
  echo "installing ${1##*/}" >&2
  rm -rf "$1"
  "${@:2}" >&2
  touch "$1/.complete"
)

# conda_forge PACKAGE VERSION: installs the package and adds it to PATH.
conda_forge() {
  install_once "$tools/$1-$2" conda_create "$1" "$2"
  PATH="$tools/$1-$2/bin:$PATH"
}

conda_create() {
  local client
  client="$(command -v micromamba || command -v mamba || command -v conda)" || die "$1 needs 'micromamba' in PATH: install it"
  "$client" create --yes --quiet --prefix "$tools/$1-$2" --override-channels --channel conda-forge "$1=$2"
}

# Sets `server` to the command that takes etcd's flags, and adds etcdctl to PATH.
select_server() {
  need curl flock ip jq setpriv unshare
  local etcd
  etcd="$("$root/scripts/tools.sh" etcd37)/etcd37/bin"
  PATH="$etcd:$PATH"
  case "${NETSY_SERVER:-netsy}" in
  etcd) server=("$etcd/etcd") ;;
  netsy) server=("$(realpath -m "${NETSY_BIN:-$root/target/debug/netsy}")" etcd) ;;
  *) die "NETSY_SERVER is '$NETSY_SERVER': choose netsy or etcd" ;;
  esac
  [[ -x "${server[0]}" ]] || die "${server[0]} does not exist: build netsy, or set NETSY_BIN"
}

# isolate NAME ARGUMENT...: restarts the script as process 1 of new namespaces and sets `work` to an empty directory.
# Fixed ports cannot collide there, nothing can reach the host's network, and every child exits with the script.
isolate() {
  if (($$ != 1)) || [[ -z "${NETSY_ISOLATED:-}" ]]; then
    # unshare blocks SIGTERM, so this shell stays to receive it.
    NETSY_ISOLATED=1 setpriv --pdeathsig KILL unshare --map-root-user --net --mount-proc --pid --kill-child "$0" "${@:2}"
    exit
  fi
  trap 'exit 130' INT TERM
  unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY "${!ETCD@}" "${!PG@}" "${!PATRONI@}" KUBECONFIG
  ip link set lo up
  work="$tools/work/$1-${NETSY_SERVER:-netsy}"
  mkdir -p "$tools/work"
  exec 8>"$work.lock"
  flock --nonblock 8 || die "another run is using $work: wait for it to finish"
  rm -rf "$work"
  mkdir "$work"
  touch "$work/results"
}

report() { echo "$1" | tee -a "$work/results"; }

# check DESCRIPTION COMMAND...: reports one result. A shell function runs without `set -e` here, so it must chain
# its steps with && or `|| return`.
check() {
  local output="$work/check.log"
  if "${@:2}" >"$output" 2>&1; then
    report "ok   $1"
  else
    report "FAIL $1"
    tail -n 8 "$output" | cut -c -300 | sed 's/^/       /'
    return 1
  fi
}

# within SECONDS COMMAND...: retries until the command succeeds. Prints the output of the last attempt.
within() {
  local deadline=$((SECONDS + $1)) output
  until output="$("${@:2}" 2>&1)"; do
    if ((SECONDS >= deadline)); then
      printf '%s\n' "$output" "still failing after $1 s: ${*:2}" >&2
      return 1
    fi
    sleep 0.5
  done
  echo "$output"
}

# prints EXPECTED COMMAND...
prints() {
  local actual
  actual="$("${@:2}")" || return
  [[ "$actual" == "$1" ]] || {
    echo "expected '$1', got '$actual'" >&2
    return 1
  }
}

# Succeeds if the member whose `etcdctl endpoint status -w json` is on standard input is the leader. The IDs are
# compared as text because jq 1.6 rounds 64-bit integers.
status_is_leader() {
  local status
  status="$(cat)"
  [[ "$status" =~ \"member_id\":([0-9]+) && "$status" =~ \"leader\":${BASH_REMATCH[1]}[,}] ]]
}

# harness COMMAND...: runs a command of the harness on descriptor 6, and prints its response from descriptor 7.
harness() { echo "$*" >&6 && harness_response; }

harness_response() {
  local response
  read -r response <&7 && jq -c 'if .error then error(.error) else . end' <<<"$response"
}

# crash PID: kills a child of this shell and waits for it.
crash() {
  kill -KILL "$1" || return
  wait "$1" 2>/dev/null || true
}

summarize() {
  local passed failed
  passed="$(grep -c '^ok ' "$work/results")" || true
  failed="$(grep -c '^FAIL ' "$work/results")" || true
  echo "logs: $work"
  echo "$passed passed, $failed failed"
  ((passed > 0 && failed == 0))
}

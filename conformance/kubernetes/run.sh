#!/usr/bin/env bash
# Runs the Kubernetes API server's own storage tests against a server program. See README.md beside this.
#
#   conformance/kubernetes/run.sh [-run REGEX] [PACKAGE...]   etcd3, cacher; default: both
#
# NETSY_BIN      the server program; default: the release or debug build in target/, or the pinned etcd
# NETSY_SERVER   which server that is: netsy (default) or etcd
# NETSY_HARNESS_BIN    the harness that starts it; default: target/debug/netsy-harness
# NETSY_SERVER_LOG=1   print a server's output where its test failed
set -euo pipefail

module=k8s.io/apiserver
version=v0.37.2
sum=h1:9Jq73PeHAA0RThpW7ou6lBcO2+SxLcPrAgleONSMUNQ=
storage=pkg/storage

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
work=$root/.tools/work/kubernetes
pattern=.
if [ "${1:-}" = "-run" ]; then
    pattern=${2:?-run needs a pattern}
    shift 2
fi
if [ $# -eq 0 ]; then set -- etcd3 cacher; fi
for package; do
    if [ "$package" != etcd3 ] && [ "$package" != cacher ]; then
        echo "unknown package '$package': choose from etcd3, cacher" >&2
        exit 2
    fi
done

export NETSY_SERVER=${NETSY_SERVER:-netsy}
if [ "$NETSY_SERVER" != netsy ] && [ "$NETSY_SERVER" != etcd ]; then
    echo "NETSY_SERVER is '$NETSY_SERVER': choose netsy or etcd" >&2
    exit 2
fi
NETSY_HARNESS_BIN=$("$root/scripts/harness-path")
export NETSY_HARNESS_BIN
if [ -z "${NETSY_BIN:-}" ] && [ "$NETSY_SERVER" = etcd ]; then
    NETSY_BIN=$("$root/scripts/tools.sh" etcd37)/etcd37/bin/etcd
elif [ -z "${NETSY_BIN:-}" ]; then
    for candidate in "$root/target/release/netsy" "$root/target/debug/netsy"; do
        if [ -x "$candidate" ]; then NETSY_BIN=$candidate; break; fi
    done
fi
if [ ! -x "${NETSY_BIN:-}" ]; then
    echo "no server program: build netsy, or set NETSY_BIN" >&2
    exit 2
fi
NETSY_BIN=$(realpath "$NETSY_BIN")
export NETSY_BIN
if ! command -v go >/dev/null; then
    echo "no go: the tests are a Go module; install Go 1.27 or later" >&2
    exit 2
fi

mkdir -p "$work"
cd "$work"
downloaded=$(go mod download -json "$module@$version")
field() { printf '%s\n' "$downloaded" | sed -n "s/^[[:space:]]*\"$1\": \"\(.*\)\",\{0,1\}$/\1/p"; }
if [ "$(field Sum)" != "$sum" ]; then
    echo "$module $version has the sum $(field Sum), expected $sum" >&2
    exit 2
fi
source=$(field Dir)

# A copy outside the repository, as Go lets nobody replace a file in its module cache; in the copy their
# package `testserver` gives way to ours.
copy=$work/$version
if [ ! -e "$copy/.complete" ]; then
    rm -rf "$copy"
    cp -r "$source" "$copy"
    chmod -R u+w "$copy"
    touch "$copy/.complete"
fi
cp "$here/testserver/testserver.go" "$copy/$storage/etcd3/testserver/test_server.go"

# Both packages have tests of the same name, so results are named PACKAGE/TEST.
named() { sed -n "s|^--- $1: \([^ ]*\) .*|$package/\1|p" "$work/$package.output" | sort; }
for list in passed skipped failed; do : >"$work/$list"; done
for package; do
    echo "compiling the tests of $module $version ($storage/$package)"
    (cd "$copy" && nice -n 10 go test -c -o "$work/$package.test" "./$storage/$package")

    echo "running them against $NETSY_BIN"
    cd "$copy/$storage/$package"
    "$work/$package.test" -test.list "$pattern" | sed -n "s|^Test|$package/&|p" | sort >"$work/tests"
    status=0
    "$work/$package.test" -test.v -test.timeout 20m -test.run "$pattern" >"$work/$package.output" 2>&1 || status=$?

    named PASS | tee -a "$work/passed" | sed 's/^/ok   /'
    named SKIP | tee -a "$work/skipped" | sed 's/^/skip /'
    # A test that never reported (the whole run died in or before it) has failed.
    sort "$work/passed" "$work/skipped" | comm -23 "$work/tests" - >>"$work/failed"
    if [ $status -ne 0 ] && ! grep -q "^$package/" "$work/failed"; then
        echo "every test passed, yet the run ended with status $status" >&2
        echo "$package/exit-status" >>"$work/failed"
    fi
done
for list in passed failed; do sort -o "$work/$list" "$work/$list"; done
# shellcheck disable=SC2016 # The backticks are Markdown.
sed -n 's/^| `\([a-z0-9]*\/Test[^`]*\)` |.*/\1/p' "$here/README.md" | sort >"$work/known"
comm -23 "$work/failed" "$work/known" >"$work/unexpected"

while read -r test; do
    if grep -qxF "$test" "$work/known"; then
        echo "FAIL $test (listed in README.md)"
    else
        echo "FAIL $test"
    fi
    sed -n "s|^ *--- FAIL: \(${test#*/}/[^ ]*\) .*|       \1|p" "$work/${test%%/*}.output"
done <"$work/failed"
comm -12 "$work/passed" "$work/known" | sed 's/^/passes now, take it out of README.md: /'

echo
echo "output: $work/*.output"
count() { wc -l <"$work/$1" | tr -d ' '; }
if [ "$(count skipped)" -gt 0 ]; then
    echo "$(count passed) passed, $(count failed) failed, $(count skipped) skipped"
else
    echo "$(count passed) passed, $(count failed) failed"
fi
[ ! -s "$work/unexpected" ]

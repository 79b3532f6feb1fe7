#!/usr/bin/env bash
# Clusters of real processes under faults, each run's history checked (testing/scenarios).
#
#   scripts/scenarios.sh                  the short set, against netsy
#   scripts/scenarios.sh all              every scenario
#   scripts/scenarios.sh NAME...          some; further arguments are forwarded (--seed, --times, --keep, --nodes,
#                                         --store seaweedfs)
#   scripts/scenarios.sh etcd [NAME...]   the same scenarios against a real etcd (scripts/tools.sh builds it)
#   scripts/scenarios.sh bench [ARGS...]  measures failover and restoring beside etcd (docs/reference/benchmarks.md)
#
# As root, nodes get network namespaces and small disks of their own, without leaving any behind; otherwise scenarios
# that cut the network or fill a disk say that they were skipped. SeaweedFS comes from scripts/tools.sh.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

need_etcd() {
    ETCD_BIN=${ETCD_BIN:-$(scripts/tools.sh etcd37)/etcd37/bin/etcd}
    export ETCD_BIN
}

if [ "${1:-}" = bench ]; then
    need_etcd
    cargo build --release -p netsy-scenarios
    if [ -z "${NETSY_BIN:-}" ]; then
        # As it is installed (docs/decisions/0019).
        cargo build --profile dist -p netsy
        export NETSY_BIN=$target/dist/netsy
    fi
    exec "$target/release/netsy-scenarios" "$@"
fi
server=netsy
if [ "${1:-}" = etcd ]; then
    server=etcd
    shift
    need_etcd
else
    tools=$(scripts/tools.sh seaweedfs453)
    # A scenario that needs etcd is skipped if it is not installed there.
    export ETCD_BIN=${ETCD_BIN:-$tools/etcd37/bin/etcd}
fi
[ $# -gt 0 ] || set -- ci
# With a test target, cargo resolves the same features as in scripts/test, and shares its build.
cargo build --profile test --workspace --bin netsy --bin netsy-scenarios --test one_node
exec "$target/debug/netsy-scenarios" run "$@" --server "$server"

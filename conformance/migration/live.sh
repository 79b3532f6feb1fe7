# shellcheck shell=bash
# shellcheck disable=SC2154,SC2034 # `run` sets and reads the variables.
# Follows a running etcd with `netsy migrate`, and takes over. Sourced by conformance/migration/run.

migrate() { "${server[0]}" migrate "$@" --endpoints="$(url new)" --user="$login" </dev/null; }

follow() { migrate follow --from="$(url old)"; }

cutover() { migrate cutover --yes --quiet-period=1s "$@"; }

# fails_with TEXT COMMAND...
fails_with() {
  local output
  output="$("${@:2}" 2>&1)" && echo "it succeeded: $output" && return 1
  grep -aF -- "$1" <<<"$output" || ! echo "$output"
}

# start_follower USER [QUERY]: waits for /health with that query.
start_follower() {
  printf '%s\r\n' "$1-password" >"$dir/password" && mkdir -p "$dir/bucket" &&
    NETSY_MIGRATE_URLS="$(url old),$(url new)" NETSY_MIGRATE_USER="$1" NETSY_MIGRATE_PASSWORD_FILE="$dir/password" health_query="${2:-}" start new
}

# alarm ACTIVATE|DEACTIVATE [TYPE]
alarm() {
  local token
  token="$(gateway old auth/authenticate '{"name": "root", "password": "root-password"}' | jq -er .token)" &&
    gateway old maintenance/alarm "{\"action\": \"$1\", \"memberID\": 1, \"alarm\": \"${2:-NOSPACE}\"}" --header "Authorization: $token"
}

gauges() {
  curl --fail --silent --show-error "$(url new)/metrics" | awk -F '[" ]' '
    /^netsy_migration_state/ && $NF != 0 { states = states $2 "=" $NF " " }
    { value[$1] = $2 }
    END { print states "lag=" value["netsy_migration_lag_revisions"], "failing=" value["netsy_migration_failing"] }'
}

# gauges_show STATE [FAILING]: no other state is set, and there is no lag. STATE is empty without a migration.
gauges_show() { within 20 prints "${1:+$1=1 }lag=0 failing=${2:-0}" gauges; }

checks_first() {
  start_follower reader && fails_with "needs etcd's root role" follow && stop new &&
    ETCD_QUOTA_BACKEND_BYTES=1048576 start_follower root && fails_with "netsy's quota is 1048576" follow &&
    ctl new put used 1 && fails_with "has been written to" follow && stop new && rm -r "$dir/new" "$dir/bucket" &&
    start_follower root && fails_with "is this netsy cluster" migrate follow --from="$(url new)" &&
    alarm ACTIVATE && fails_with "alarm NOSPACE" follow && alarm DEACTIVATE
}

forwards() {
  ctl new lease keep-alive --once "$shared_lease" && ctl new put --lease="$empty_lease" leased/new 1 &&
    txn new 'put app/counter 5' 'del app/untouched' 'put app/gone 2' && ctl new lease revoke "$leader_lease" &&
    prints waiter election old && login=reader:reader-password fails_with "permission denied" ctl new put last denied &&
    fails_with "change users and roles there" ctl new user add refused:password &&
    login=writer:writer-password ctl new put last forwarded && prints forwarded ctl old get last --print-value-only
}

# Leaves keys that were deleted, overwritten, and created again in revisions that netsy cannot get.
outrun() {
  ctl old del app/empty && ctl old put app/counter 6 && ctl old put app/counter 7 && ctl old del app/reborn &&
    ctl old put app/reborn 3 && ctl old put app/reborn 4 && ctl old put app/edge 2 &&
    txn old 'put app/gone 3' 'del app/edge' && oldest="$(revision old)" && ctl old put last outrun &&
    ctl old compact --physical "$oldest"
}

catches_up() { stop new && outrun && start_follower root && within 30 prints outrun ctl new get last --print-value-only; }

watches() { curl --fail --silent "$(url new)/status" | jq .database.watches; }

aborts_and_resumes() {
  etcdctl --endpoints="$(url new)" --user="$login" watch last >"$dir/watcher" &
  pids[watcher]=$!
  within 20 prints 1 watches && migrate abort && within 20 prints 0 watches && gauges_show aborted &&
    fails_with "was aborted" curl --fail-with-body --silent "$(url new)/health" &&
    fails_with "was aborted" ctl new put last lost && ctl old put last aborted && follow &&
    within 20 grep aborted "$dir/watcher" && stop watcher
}

# The gateway's campaign in `fill` has ended by now, so this watch is the only other client.
refuses_with_watcher() {
  local status
  etcdctl --endpoints="$(url old)" --user="$login" watch last --rev="$oldest" >"$dir/watcher" &
  within 20 grep -q last "$dir/watcher" && fails_with "1 open Watch" cutover
  status=$?
  crash $! && return "$status"
}

yields_to_another_fence() {
  alarm ACTIVATE CORRUPT && within 20 fails_with "was aborted" ctl new put last lost && alarm DEACTIVATE CORRUPT && follow
}

reports_outage() {
  terminate old && gauges_show following 1 &&
    fails_with "[-]linearizable_read failed" curl --fail-with-body --silent "$(url new)/readyz" &&
    start old && gauges_show following
}

# Exchanges etcd's data directory with $dir/other, and leaves netsy stopped so that it does not see the revision fall.
exchange_directories() {
  stop new && terminate old && mv "$dir"/{old,exchanged} && mv "$dir"/{other,old} && mv "$dir"/{exchanged,other} && start old
}

# diverge N: etcd returns to a backup of its directory, and reaches netsy's revision with one other write and N equal ones.
# Leaves netsy stopped.
diverge() {
  rm -rf "$dir/other" && terminate old && cp -a "$dir"/{old,other} && start old && ctl old put last original && repeat "$1" &&
    within 30 prints original ctl new get last --print-value-only &&
    exchange_directories && ctl old put last diverged && repeat "$1"
}

repeat() {
  local i
  for ((i = 0; i < $1; i++)); do ctl old put repeated same || return; done
}

# After an abort, only the serializable health check passes.
aborts_after_restore() {
  diverge 1 && start_follower root '?serializable=true' && gauges_show aborted && migrate status | grep "was restored" &&
    exchange_directories && start_follower root '?serializable=true' && within 60 migrate status && follow
}

# The difference is older than the revisions that a new connection compares.
refuses_difference() {
  diverge 100 && start_follower root && fails_with "would be refused" cutover --dry-run --max-pause=5s &&
    fails_with "differ in 1 of their keys at revision $(revision old)" cutover --max-pause=5s &&
    prints '' ctl old alarm list && gauges_show following && exchange_directories && start_follower root
}

gives_up() {
  cutover --dry-run --max-pause=5s && prints '' ctl old alarm list && gauges_show following &&
    fails_with "pass --yes" migrate cutover &&
    fails_with "would have paused" migrate cutover --yes --skip-client-check --max-pause=1ms &&
    within 10 ctl old put last "carries on"
}

# A lock's holder keeps a watch and a keep-alive stream open.
takes_over() {
  local holder
  etcdctl --endpoints="$(url new)" --user="$login" lock --ttl=3 held >"$dir/holder" &
  pids[holder]=$!
  holder="$(within 20 grep held/ "$dir/holder")" && ctl old user add former:former-password &&
    ctl old user grant-role former write && ctl old put last final && cutover --max-pause=5s &&
    fails_with "corrupt cluster" ctl old put last fenced && sleep 5 && prints "$holder" ctl new get --keys-only --prefix held/
}

# With its alarm disarmed, etcd is the control once more. Both sides expire the lock's lease.
release_both() {
  stop holder && ctl old alarm disarm && migrate status | grep "fence was lifted" &&
    within 20 prints '' ctl old get --prefix held/ && within 20 prints '' ctl new get --prefix held/ &&
    ctl old put last released && ctl new put last released
}

# The member has kept its vote, so without its disk it waits for the command that its log prints.
from_bucket() {
  local printed recover
  terminate new && "${server[0]}" verify "$dir/bucket" && ! grep -rqa root-password "$dir/new" || return
  rm -r "$dir/new" && launch new || return
  printed="$(within 60 grep -m 1 -oE 'recover --lost new --confirm [^` ]+' "$dir/new.log")" || return
  read -ra recover <<<"$printed"
  "${server[0]}" "${recover[@]}" --endpoints="$(url new)" --user="$login" </dev/null && await_serving new
}

suite_live() {
  check "$name: etcd starts and is filled" start_filled || return
  check "$name: follow refuses a user without root, a small quota, a used cluster, itself and an alarm" checks_first || return
  check "$name: the gauges show no migration" gauges_show ''
  check "$name: netsy copies etcd" follow || return
  check "$name: the gauges show that netsy follows" gauges_show following
  compare new "after the copy"
  check "$name: netsy authorizes and forwards writes" forwards || return
  check "$name: netsy catches up after etcd compacted what it needed" catches_up || return
  compare new "after the second copy"
  check "$name: an aborted migration serves nothing, and can be resumed" aborts_and_resumes || return
  check "$name: another cluster's fence aborts the migration" yields_to_another_fence || return
  check "$name: the cutover refuses while a client watches etcd" refuses_with_watcher || return
  check "$name: the gauges show a failure only while etcd is down" reports_outage || return
  check "$name: a restored etcd aborts the migration" aborts_after_restore || return
  check "$name: the cutover refuses if a key differs" refuses_difference || return
  check "$name: etcd carries on after a cutover that is a dry run, unconfirmed or too slow" gives_up || return
  check "$name: netsy takes over, and a lock keeps its holder" takes_over || return
  check "$name: the gauges show that the migration is done" gauges_show 'done'
  check "$name: netsy expires leases by itself" release_both || return
  compare new "after the cutover"
  check "$name: etcd $version starts from a snapshot of netsy" move_back || return
  compare back "back on etcd"
  check "$name: the bucket verifies, and netsy starts from it alone" from_bucket || return
  check "$name: from the bucket, keys, leases, the election, users and logins match" same_latest_state new
}

# shellcheck shell=bash
# The Patroni checks of conformance/clients/run: two PostgreSQL servers, pg1 and pg2, coordinated over the JSON gateway.
# shellcheck disable=SC2154 # `run` sets the variables that describe the cluster.

# Patroni's minimum. It is the lifetime of the lease that holds the leader key.
patroni_ttl=20
patroni_pids=()

# start_patroni NUMBER CREDENTIALS
start_patroni() {
  cat >"$dir/pg$1.yaml" <<EOF
scope: demo
name: pg$1
restapi: {listen: "127.0.0.1:800$1", connect_address: "127.0.0.1:800$1"}
etcd3: {hosts: "$addresses", $2}
bootstrap:
  dcs: {ttl: $patroni_ttl, loop_wait: 2, retry_timeout: 9}
  initdb: [no-sync, {encoding: UTF8}, {locale: C}, {auth: trust}]
postgresql:
  listen: 127.0.0.1:543$1
  connect_address: 127.0.0.1:543$1
  data_dir: $dir/pg$1
  pgpass: $dir/pg$1.pgpass
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  basebackup: [no-sync, {checkpoint: fast}]
  parameters: {fsync: "off", unix_socket_directories: "", shared_buffers: 16MB, dynamic_shared_memory_type: mmap}
EOF
  # PostgreSQL refuses to run as root.
  unshare --map-user=65534 --map-group=65534 "$venv/bin/patroni" "$dir/pg$1.yaml" >"$dir/pg$1.log" 2>&1 &
  patroni_pids[$1]=$!
}

# Stops Patroni without letting it release the leader key, and then its PostgreSQL server.
crash_patroni() {
  crash "${patroni_pids[$1]}" && kill -QUIT "$(head -n 1 "$dir/pg$1/postmaster.pid")"
}

sql() { timeout 10 psql -XAtq -h 127.0.0.1 -p "543$1" -U postgres -c "$2"; }

has_role() { curl -fsS -m 5 "http://127.0.0.1:800$1/$2"; }

holds_leader_key() { prints "pg$1" ctl get --print-value-only /service/demo/leader; }

# replicates FROM TO
replicates() {
  local row="$RANDOM$RANDOM"
  within 90 has_role "$1" primary && within 90 has_role "$2" replica && holds_leader_key "$1" &&
    sql "$1" "insert into checks values ('$row')" &&
    within 30 prints 1 sql "$2" "select count(*) from checks where value = '$row'"
}

patroni_bootstraps() {
  start_patroni 1 "$1"
  within 90 has_role 1 primary || ! tail -n 4 "$dir/pg1.log" || return
  holds_leader_key 1 && sql 1 'create table checks (value text)'
}

patronictl() { timeout 60 "$venv/bin/patronictl" -c "$dir/pg1.yaml" "$@"; }

patroni_switches_over() {
  within 30 prints streaming patroni_state pg2 &&
    patronictl switchover --leader pg1 --candidate pg2 --force &&
    replicates 2 1
}

patroni_state() { has_role 1 cluster | jq -r --arg name "$1" '.members[] | select(.name == $name) | .state'; }

# A demotion restarts PostgreSQL, a promotion changes its timeline, and an expired lease changes the key's revision.
primary_identity() {
  sql 2 'select pg_postmaster_start_time(), timeline_id from pg_control_checkpoint()' &&
    ctl get /service/demo/leader -w json | jq -ce '.kvs[0] | [.value, .create_revision]'
}

# keeps_primary_without MEMBER SECONDS
keeps_primary_without() {
  local before deadline=$((SECONDS + $2)) status=0
  before="$(primary_identity)" && harness kill "$1" || return
  while ((SECONDS < deadline && status == 0)); do
    sql 2 "insert into checks values ('during a failover')" || status=1
    sleep 0.5
  done
  harness start "$1"
  within 60 ctl endpoint health && ((status == 0)) && prints "$before" primary_identity && replicates 2 1
}

keeps_primary_without_leader() {
  local member
  member="$(within 20 leader)" && keeps_primary_without "$member" $((patroni_ttl + 5))
}

# Patroni picks a member at random, so only this check is sure to break its connection.
keeps_primary_without_each() {
  keeps_primary_without n1 5 && keeps_primary_without n2 5 && keeps_primary_without n3 5
}

patroni_fails_over() {
  crash_patroni 2 && within $((patroni_ttl + 30)) has_role 1 primary && holds_leader_key 1 &&
    within 10 sql 1 "insert into checks values ('after a promotion')"
}

patroni_checks() {
  check "$name: bootstraps a primary" patroni_bootstraps "$1" || return
  start_patroni 2 "$1"
  check "$name: a replica follows the primary" replicates 1 2 || return
  check "$name: switches over" patroni_switches_over || return
  check "$name: no demotion while the leader member is killed" keeps_primary_without_leader
  check "$name: no demotion while each member is killed in turn" keeps_primary_without_each
  check "$name: promotes the replica when the primary's lease expires" patroni_fails_over
}

suite_patroni() {
  patroni_checks "${1:-}"
  stop_patronis
}

stop_patronis() {
  for number in "${!patroni_pids[@]}"; do
    crash_patroni "$number" && within 10 test ! -e "$dir/pg$number/postmaster.pid" >/dev/null
  done
  patroni_pids=()
}

enable_auth() {
  ctl user add root:root-password && ctl user grant-role root root &&
    ctl role add patroni && ctl role grant-permission patroni --prefix readwrite /service/ &&
    ctl user add patroni:patroni-password && ctl user grant-role patroni patroni &&
    ctl auth enable || return
  export ETCDCTL_USER=root:root-password
  # The key is "/service/".
  curl -sS -m 10 "${urls%%,*}/v3/kv/range" -d '{"key":"L3NlcnZpY2Uv"}' | grep 'user name is empty'
}

suite_patroni_auth() {
  check "$name: the gateway refuses anonymous reads" enable_auth &&
    suite_patroni 'username: patroni, password: patroni-password'
}

patroni_starts_on_etcd() {
  local addresses=127.0.0.1:2379 urls=http://127.0.0.1:2379
  etcd --data-dir="$dir/etcd" --listen-client-urls=$urls --advertise-client-urls=$urls >"$dir/etcd.log" 2>&1 &
  others+=($!)
  within 60 ctl endpoint health && patroni_bootstraps '' && start_patroni 2 '' && replicates 1 2 && patroni_switches_over
}

migrate() { "${server[0]}" migrate "$@" --endpoints="$urls"; }

# A restarted Patroni takes a new lease, so only PostgreSQL must be the same.
patroni_moves() {
  local before number query='select pg_postmaster_start_time(), timeline_id from pg_control_checkpoint()'
  sql 2 checkpoint && before="$(sql 2 "$query")" && migrate follow --from=http://127.0.0.1:2379 &&
    ! migrate cutover --yes --quiet-period=1s && patronictl pause --wait || return
  for number in 1 2; do
    kill "${patroni_pids[$number]}" && wait "${patroni_pids[$number]}" && start_patroni "$number" '' && replicates 2 1 || return
  done
  patronictl resume --wait && prints "$before" sql 2 "$query"
}

keeps_primary_across_cutover() {
  local before
  before="$(primary_identity)" && migrate cutover --yes && crash "${others[-1]}" && sleep $((patroni_ttl + 5)) &&
    prints "$before" primary_identity && replicates 2 1
}

suite_patroni_migrate() {
  check "$name: a primary and a replica run on etcd" patroni_starts_on_etcd &&
    check "$name: no demotion while both move to netsy" patroni_moves &&
    check "$name: no demotion across the cutover" keeps_primary_across_cutover &&
    check "$name: promotes the replica when the primary's lease expires" patroni_fails_over
  stop_patronis
}

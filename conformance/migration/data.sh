# shellcheck shell=bash
# shellcheck disable=SC2154 # `run` sets the variables.
# Fills a store and compares two stores. Sourced by conformance/migration/run.

# Lease IDs, in hexadecimal as in an election's keys. The waiter's key sorts first, so only the create revisions
# identify the leader. The other two do not fit in a double.
leader_lease=20 waiter_lease=10 shared_lease=7fffffffffffff01 empty_lease=7fffffffffffff02
election_name="\"name\": \"$(printf election | base64)\""

# gateway STORE PATH JSON [CURL_FLAG...]: for what etcdctl cannot do, such as choosing a lease ID.
gateway() { curl --fail --silent --show-error --data "$3" "${@:4}" "$(url "$1")/v3/$2"; }

grant() { gateway "$1" lease/grant "{\"ID\": \"$((16#$2))\", \"TTL\": $3}"; }

# campaign STORE LEASE VALUE: returns once elected.
campaign() {
  gateway "$1" election/campaign "{$election_name, \"lease\": \"$((16#$2))\", \"value\": \"$(printf %s "$3" | base64)\"}"
}

# txn STORE OPERATION...
txn() { printf '%s\n' '' "${@:2}" '' '' | ctl "$1" txn; }

revision() { ctl "$1" get last -w json | jq -e .header.revision; }

# fill STORE: sets `oldest` to the compaction revision, and `login` to root's.
fill() {
  ctl "$1" put app/untouched 1 && ctl "$1" put app/counter 1 && ctl "$1" put app/counter 2 &&
    ctl "$1" put app/gone 1 && ctl "$1" del app/gone && ctl "$1" put app/reborn 1 && ctl "$1" put app/edge 1 &&
    grant "$1" $shared_lease 3600 && grant "$1" $empty_lease 7200 && ctl "$1" put --lease=$shared_lease leased/early 1 &&
    # The compaction revision has a put and a tombstone, which etcd's versions compact differently.
    txn "$1" 'put app/counter 3' 'del app/edge' && oldest="$(revision "$1")" &&
    fill_history "$1" && ctl "$1" compact --physical "$oldest" && fill_election "$1" &&
    head -c $((1 << 20)) /dev/urandom | ctl "$1" put large && ctl "$1" put last filled && fill_auth "$1"
}

fill_history() {
  ctl "$1" put app/counter 4 && ctl "$1" del app/reborn && ctl "$1" put app/reborn 2 && ctl "$1" put app/empty '' &&
    txn "$1" 'put batch/c 1' 'put batch/a 2' 'put batch/b 3' && txn "$1" 'put batch/d 4' 'del batch/a' 'put batch/c 5' &&
    ctl "$1" del --prefix batch/ &&
    txn "$1" 'put "\x00" "\x00"' 'put "binary\x00\xff" "\xff\x00\n\x80"' 'put "\xff\xff" "\xfe"' &&
    ctl "$1" put --lease=$shared_lease leased/late 1 &&
    ctl "$1" put --lease=$shared_lease leased/detached 1 && ctl "$1" put leased/detached 2 &&
    grant "$1" 30 3600 && ctl "$1" put --lease=30 leased/revoked 1 && ctl "$1" lease revoke 30
}

fill_election() {
  grant "$1" $leader_lease 3600 && grant "$1" $waiter_lease 3600 && campaign "$1" $leader_lease leader || return
  campaign "$1" $waiter_lease waiter >/dev/null 2>&1 &
  within 20 prints waiter ctl "$1" get --print-value-only election/$waiter_lease
}

fill_auth() {
  local user
  for user in root reader writer former; do ctl "$1" user add "$user:$user-password" || return; done
  ctl "$1" user add --no-password certificate && ctl "$1" user delete former &&
    ctl "$1" role add root && ctl "$1" role add read && ctl "$1" role add write && ctl "$1" role add unused &&
    ctl "$1" role grant-permission --prefix read read app/ && ctl "$1" role grant-permission --from-key read read x &&
    ctl "$1" role grant-permission write readwrite last && ctl "$1" role grant-permission write write batch/a batch/c &&
    ctl "$1" user grant-role root root && ctl "$1" user grant-role reader read && ctl "$1" user grant-role certificate read &&
    ctl "$1" user grant-role writer read && ctl "$1" user grant-role writer write &&
    ctl "$1" auth enable && login=root:root-password
}

# advance STORE...: makes the same writes in each store.
advance() {
  local store
  for store; do
    ctl "$store" lease keep-alive --once $shared_lease && ctl "$store" put --lease=$empty_lease leased/new 1 &&
      txn "$store" 'put app/counter 5' 'del app/untouched' 'put app/gone 2' && ctl "$store" lease revoke $leader_lease &&
      prints waiter election "$store" &&
      ctl "$store" user add former:former-password && ctl "$store" user grant-role former write &&
      login=writer:writer-password ctl "$store" put last advanced || return
  done
}

# outcome STORE ARGUMENT...: prints etcdctl's error, or `allowed`.
outcome() {
  local output
  if output="$(ctl "$@" 2>&1 </dev/null)"; then echo allowed; else grep -a '^Error: ' <<<"$output"; fi
}

# Each of these prints one aspect of a store. `-w fields` is used because jq 1.6 rounds lease IDs.

without() { grep -avE "^\"(ClusterID|MemberID|RaftTerm${1:+|$1}${is_bumped:+|Revision})\" :"; }

keys() { ctl "$1" get --prefix '' -w fields | without; }

revisions() {
  local newest at
  newest="$(revision "$1")" || return
  for ((at = oldest; at <= newest; at++)); do
    echo "at $at" && ctl "$1" get --prefix '' --rev="$at" -w fields | without || return
  done
}

bounds() {
  local newest
  newest="$(revision "$1")" && prints "Error: etcdserver: mvcc: required revision has been compacted" \
    outcome "$1" get last --rev=$((oldest - 1)) && outcome "$1" get last --rev=$((newest + 1)) &&
    outcome "$1" compact "$oldest" || return
  # etcdctl exits with an error when the server cancels the watch.
  { timeout 30 etcdctl --endpoints="$(url "$1")" --user="$login" watch last --rev=$((oldest - 1)) -w json || true; } |
    jq -es '.[-1].CompactRevision'
}

# The newest write is always to `last`, so the replay ends with the three fields after its mod revision.
events() {
  local newest status
  newest="$(ctl "$1" get last -w json | jq -e '.kvs[0].mod_revision')" || return
  ((newest >= oldest)) || return 0
  : >"$dir/watch"
  etcdctl --endpoints="$(url "$1")" --user="$login" watch --prefix '' --prev-kv --rev="$oldest" -w fields >>"$dir/watch" &
  within 30 grep -qzP "\"ModRevision\" : $newest\n(.*\n){3}" "$dir/watch" >/dev/null
  status=$?
  crash $! && without Revision <"$dir/watch" && return "$status"
}

leases() {
  local ids id
  ids="$(ctl "$1" lease list | tail -n +2 | sort)" && [[ -n "$ids" ]] || return
  for id in $ids; do ctl "$1" lease timetolive --keys "$id" -w fields | without TTL | sort || return; done
}

# `etcdctl elect --listen` would leave a lease behind.
election() {
  local token
  token="$(gateway "$1" auth/authenticate '{"name": "root", "password": "root-password"}' | jq -er .token)" &&
    gateway "$1" election/leader "{$election_name}" --header "Authorization: $token" | jq -er '.kv.value | @base64d'
}

users() {
  local users roles each
  users="$(ctl "$1" user list)" && roles="$(ctl "$1" role list)" || return
  for each in $users; do ctl "$1" user get "$each" || return; done
  for each in $roles; do ctl "$1" role get "$each" || return; done
}

logins() {
  local login key
  for login in '' reader:wrong reader:reader-password writer:writer-password former:former-password; do
    for key in app/counter last zebra; do echo "$login reads $key: $(outcome "$1" get "$key")"; done
    # The key does not exist, so this leaves the revision unchanged.
    echo "$login deletes batch/b: $(outcome "$1" del batch/b)"
  done
}

# same_state STORE: compares the store with `old`.
same_state() { same_aspects "$1" keys revisions bounds events leases election users logins; }

# As same_state, for a store that has bumped its revision and compacted its history.
same_latest_state() { is_bumped=1 same_aspects "$1" keys leases election users logins; }

same_aspects() {
  local aspect store
  for aspect in "${@:2}"; do
    for store in old "$1"; do
      "$aspect" "$store" >"$dir/$store.$aspect" || ! echo "cannot read the $aspect of $store" || return
    done
    diff --text "$dir/old.$aspect" "$dir/$1.$aspect" || ! echo "the $aspect differ" || return
  done
}

hash_kv() { ctl "$1" endpoint hashkv -w json | jq -ec '.[0].HashKV | [.hash, .compact_revision]'; }

same_hash() {
  local expected
  expected="$(hash_kv old)" && prints "$expected" hash_kv "$1"
}

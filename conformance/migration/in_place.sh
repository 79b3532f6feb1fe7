# shellcheck shell=bash
# shellcheck disable=SC2154 # `run` sets the variables.
# Starts netsy on the data directory of a stopped etcd, and then etcd on it again. Sourced by conformance/migration/run.

terminate() { kill "${pids[$1]}" && { wait "${pids[$1]}" || true; } && unset "pids[$1]"; }

etcd_files() { find "$dir/new/member" -type f -exec sha256sum {} + | sort; }

stops_etcd() {
  terminate new && as_etcd=1 launch new &&
    within 60 grep 'member: file exists' "$dir/new.log" && ! wait "${pids[new]}" && unset 'pids[new]'
}

# With this interval, the last write is acknowledged but only in the WAL.
fill_and_kill() {
  ETCD_BACKEND_BATCH_INTERVAL=1h as_etcd=1 start new && fill new && ctl new put last unflushed && stop new
}

refuses() {
  launch new
  within 60 grep 'may lack acknowledged writes' "$dir/new.log" && ! wait "${pids[new]}" && unset 'pids[new]'
}

# Follows the refusal's remedy, and leaves a Raft snapshot as a long-running member would. A copy of the directory becomes the control.
stop_cleanly() {
  ETCD_SNAPSHOT_COUNT=10 as_etcd=1 start new && ctl new put last flushed &&
    within 60 compgen -G "$dir/new/member/snap/*.snap" && terminate new &&
    etcd_files >"$dir/etcd_files" && cp -a "$dir/new" "$dir/old" && start old
}

keeps_own_writes() {
  ctl new put last netsy && terminate new && start new && prints netsy ctl new get last --print-value-only
}

roll_back() {
  rm "$dir/new/member" && mv "$dir/new/member.etcd" "$dir/new/member" &&
    etcd_files | diff "$dir/etcd_files" - && as_etcd=1 start new
}

suite_in_place() {
  check "$name: etcd is filled and killed" fill_and_kill || return
  check "$name: netsy refuses a directory whose WAL is ahead of its database" refuses || return
  check "$name: etcd starts again and stops cleanly" stop_cleanly || return
  check "$name: netsy starts on its data directory" start new || return
  compare new "on netsy"
  check "$name: a restart keeps netsy's writes" keeps_own_writes || return
  check "$name: etcd exits on netsy's data directory" stops_etcd || return
  check "$name: etcd's files are unchanged, and etcd starts on them" roll_back || return
  compare new "after the rollback"
}

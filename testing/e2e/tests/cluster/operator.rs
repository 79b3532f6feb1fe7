//! Leadership transfer, cluster settings and member removal, through netsy's commands and etcd's API.

use netsy_api::etcdserverpb as pb;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{netsy_only, retry, wait_for};
use std::time::Duration;
use tonic::Code;

#[tokio::test]
async fn the_primary_moves_on_request_and_no_write_is_lost() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    let client = nodes.node(1).client().await;
    let writer = tokio::spawn(async move {
        let mut written = 0;
        for number in 0.. {
            client.put("counter", number.to_string()).await;
            written = number;
            if number >= 400 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        written
    });
    for _ in 0..2 {
        let before = nodes.primary().await;
        let to = before % 3 + 1;
        // Any node forwards the request.
        let other = to % 3 + 1;
        let output = nodes.command(other, &["member", "move-primary", &format!("n{to}")]).expect("moved");
        assert!(output.contains(&format!("n{to} is Primary")), "{output}");
        assert_eq!(nodes.primary().await, to);
    }
    // etcd's MoveLeader takes a member ID, and only the leader accepts it.
    let leader = nodes.primary().await;
    let client = nodes.node(leader).client().await;
    let list = client.cluster().member_list(pb::MemberListRequest { linearizable: true }).await.expect("list");
    let member = |name: String| list.get_ref().members.iter().find(|m| m.name == name).expect("a member").id;
    let target = leader % 3 + 1;
    let request = pb::MoveLeaderRequest { target_id: member(format!("n{target}")) };
    let wrong = nodes.node(target).client().await.maintenance().move_leader(request).await.expect_err("not leader");
    assert_eq!((wrong.code(), wrong.message()), (Code::FailedPrecondition, "etcdserver: not leader"));
    let nobody = client.maintenance().move_leader(pb::MoveLeaderRequest { target_id: 77 }).await.expect_err("nobody");
    assert_eq!(nobody.message(), "etcdserver: bad leader transferee");
    // A voter that has only just joined the new Primary may not have caught up, so retry.
    wait_for("the target to catch up", async || {
        let Err(refused) = client.maintenance().move_leader(request).await else { return true };
        assert_eq!(refused.message(), "netsy: leadership was not transferred: no such voter has caught up");
        false
    })
    .await;
    assert_eq!(nodes.primary().await, target);
    let last = writer.await.expect("every write succeeds");
    for number in 1..=3 {
        let found = nodes.node(number).client().await.get("counter").await.expect("there");
        assert_eq!(found.value, last.to_string().as_bytes(), "n{number}");
    }
    let refused = nodes.command(1, &["member", "move-primary", "n9"]).expect_err("no such node");
    assert!(refused.contains("no such voter"), "{refused}");
}

#[tokio::test]
async fn move_leader_fails_unless_the_target_becomes_leader() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    wait_for("a transfer that begins", async || {
        let leader = nodes.primary().await;
        let output = nodes.command(leader, &["member", "list"]).expect("members");
        let elector = output.lines().next().and_then(|line| line.rsplit_once("Elector n")?.1.parse::<usize>().ok());
        // Pausing the Elector would prevent any election.
        let target = (1..=3).find(|number| *number != leader && Some(*number) != elector).expect("one of three");
        let client = nodes.node(leader).client().await;
        let list = client.cluster().member_list(pb::MemberListRequest { linearizable: true }).await.expect("list");
        let name = format!("n{target}");
        let target_id = list.get_ref().members.iter().find(|m| m.name == name).expect("a member").id;
        // The target has caught up, but gives no promise while it is paused.
        nodes.node(target).signal(libc::SIGSTOP);
        let moved = client.maintenance().move_leader(pb::MoveLeaderRequest { target_id }).await;
        nodes.node(target).signal(libc::SIGCONT);
        let refused = moved.expect_err("it stands still");
        if refused.code() == Code::Unknown {
            assert_eq!(refused.message(), "etcdserver: request timed out, leader transfer took too long");
            return true;
        }
        // Rejected up front: the target had not caught up, or had been silent for too long.
        assert!(refused.message().starts_with("netsy: leadership was not transferred: "), "{refused}");
        false
    })
    .await;
}

#[tokio::test]
async fn settings_are_changed_while_the_cluster_serves() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    let output = nodes.command(2, &["cluster", "show"]).expect("shown");
    assert!(output.contains("quorum -1, copies_min 2: a write is acknowledged once 2 of 3 nodes"), "{output}");
    // Through the replicas too.
    for number in 1..=3 {
        let quorum = if number == 2 { "-1" } else { "0" };
        let set = nodes.command(number, &["cluster", "set", "--quorum", quorum]).expect("set");
        assert!(set.contains(&format!("quorum {quorum}, ")), "{set}");
        nodes.node(number).client().await.put("k", quorum).await;
    }
    let manifest = std::fs::read_to_string(nodes.store().join("cluster.json")).expect("cluster.json");
    assert!(manifest.contains("\"quorum\": 0"), "{manifest}");
    // A closed pipe is not an error.
    let mut list = std::process::Command::new(netsy_e2e::Kind::Netsy.binary());
    list.args(["member", "list", "--endpoints", nodes.node(1).address()]).stdout(std::process::Stdio::piped());
    let mut list = list.stderr(std::process::Stdio::piped()).spawn().expect("start");
    drop(list.stdout.take());
    let ended = list.wait_with_output().expect("its end");
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    for wrong in [["--quorum", "5"], ["--quorum", "-2"], ["--copies-min", "0"]] {
        let refused = nodes.command(1, &["cluster", "set", wrong[0], wrong[1]]).expect_err("refused");
        assert!(
            refused.contains("voters_max") || refused.contains("use -1") || refused.contains("from 1"),
            "{refused}"
        );
    }
}

#[tokio::test]
async fn a_dead_member_can_be_removed_but_a_running_one_cannot() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    let primary = nodes.primary().await;
    let (gone, other) = (primary % 3 + 1, (primary + 1) % 3 + 1);
    let refused = nodes.command(other, &["member", "remove", &format!("n{gone}")]).expect_err("it runs");
    assert!(refused.contains("is running"), "{refused}");
    let client = nodes.node(other).client().await;
    let list = client.cluster().member_list(pb::MemberListRequest { linearizable: true }).await.expect("list");
    let id = list.get_ref().members.iter().find(|m| m.name == format!("n{gone}")).expect("a member").id;
    let runs = client.cluster().member_remove(pb::MemberRemoveRequest { id }).await.expect_err("it runs");
    assert_eq!(runs.code(), Code::FailedPrecondition, "{runs}");
    // A node advertises its own peer URLs. MemberUpdate accepts the same URLs and rejects others, with etcd's errors
    // first.
    let urls =
        |name: &str| list.get_ref().members.iter().find(|m| m.name == name).expect("a member").peer_ur_ls.clone();
    let own = urls(&format!("n{gone}"));
    let cluster = || client.cluster();
    let update = async |id, peer_ur_ls| cluster().member_update(pb::MemberUpdateRequest { id, peer_ur_ls }).await;
    let same = update(id, own.clone()).await.expect("no change").into_inner();
    assert_eq!(same.members.iter().find(|m| m.id == id).expect("a member").peer_ur_ls, own);
    assert!(same.header.is_some_and(|header| header.member_id != 0 && header.revision == 0), "{:?}", same.header);
    let taken = update(id, urls(&format!("n{primary}"))).await.expect_err("another's");
    let exists = "etcdserver: Peer URLs already exists";
    assert_eq!((taken.code(), taken.message()), (Code::FailedPrecondition, exists));
    for other in [vec!["http://127.0.0.1:1".to_owned()], vec![]] {
        let refused = update(id, other).await.expect_err("not its own");
        let told = format!("n{gone} advertises its own addresses, currently {}", own.join(", "));
        assert!(refused.code() == Code::FailedPrecondition && refused.message().contains(&told), "{refused}");
    }
    let promoted = client.cluster().member_promote(pb::MemberPromoteRequest { id }).await.expect_err("a voter");
    assert_eq!(promoted.message(), "etcdserver: can only promote a learner member");
    let unknown = client.cluster().member_remove(pb::MemberRemoveRequest { id: 77 }).await.expect_err("unknown");
    assert_eq!((unknown.code(), unknown.message()), (Code::NotFound, "etcdserver: member not found"));
    let added = client.cluster().member_add(pb::MemberAddRequest::default()).await.expect_err("by itself");
    assert!(added.code() == Code::Unimplemented && added.message().contains("joins by itself"), "{added}");

    nodes.node(gone).kill();
    // The Primary may not have noticed the disconnect yet.
    let removed = retry(60, async || {
        client.cluster().member_remove(pb::MemberRemoveRequest { id }).await.map_err(|status| status.to_string())
    })
    .await;
    let left: Vec<String> = removed.into_inner().members.into_iter().map(|m| m.name).collect();
    assert_eq!(left.len(), 2, "{left:?}");
    assert!(!left.contains(&format!("n{gone}")), "{left:?}");
    nodes.await_voters(2).await;
    client.put("k", "with two").await;
    // After a restart it rejoins with its log, as a voter with the same member ID.
    nodes.node(gone).start_again().await;
    nodes.await_voters(3).await;
    let members = nodes.command(other, &["member", "list"]).expect("members");
    let line = members.lines().find(|line| line.starts_with(&format!("n{gone} "))).expect("a member");
    assert!(line.contains(&format!("{id:x}")), "{members}");
    let nobody = nodes.command(other, &["member", "remove", "n9"]).expect_err("nobody");
    assert!(nobody.contains("there is no node n9"), "{nobody}");
}

#[tokio::test]
async fn member_promote_is_refused_beyond_voters_max() {
    netsy_only!();
    let mut nodes = Nodes::new(2, "\"replication\": { \"voters_max\": 1, \"copies_min\": 1 },");
    nodes.start().await;
    nodes.await_voters(1).await;
    for number in 1..=2 {
        let client = nodes.node(number).client().await;
        let mut learners = vec![];
        wait_for("one learner", async || {
            let list = client.cluster().member_list(pb::MemberListRequest { linearizable: true }).await.expect("list");
            learners = list.into_inner().members.into_iter().filter(|member| member.is_learner).collect();
            learners.len() == 1
        })
        .await;
        let request = pb::MemberPromoteRequest { id: learners[0].id };
        let refused = client.cluster().member_promote(request).await.expect_err("there is room for one voter");
        let text = "etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!((refused.code(), refused.message()), (Code::FailedPrecondition, text));
    }
}

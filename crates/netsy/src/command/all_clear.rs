//! What `netsy status --check` and `--can-stop` conclude from a status.

use super::status::list;
use anyhow::{Context, bail, ensure};
use netsy_api::printable;
use netsy_node::Condition;
use serde_json::Value;
use std::time::Duration;

/// Empty for a node of an earlier release.
pub fn conditions(status: &Value) -> anyhow::Result<Vec<Condition>> {
    let Some(conditions) = status.get("conditions") else { return Ok(vec![]) };
    serde_json::from_value(conditions.clone()).context("the conditions in the node's status are invalid")
}

/// The releases whose nodes make no restart check.
const WITHOUT_RESTART_CHECK: [&str; 4] = ["0.1.", "0.2.", "0.3.", "0.4."];

/// The connected nodes that report no restart check, or only one that began more than `age_max` ago.
pub fn without_recent_restart_check(status: &Value, age_max: Duration) -> Vec<String> {
    let mut names = vec![];
    for node in list(&status["nodes"]) {
        // A responding node of an earlier release lacks the field.
        let Some(age) = node.get("restart_checked_seconds_ago") else { continue };

        let version = node["version"].as_str().unwrap_or_default();
        let makes_no_check = WITHOUT_RESTART_CHECK.iter().any(|release| version.starts_with(release));
        if makes_no_check || node["connected"] == false {
            continue;
        }

        let is_recent = age.as_f64().is_some_and(|age| age <= age_max.as_secs_f64());
        if !is_recent {
            names.extend(node["name"].as_str().map(str::to_owned));
        }
    }
    names
}

/// Whether the verdict on stopping the node `id` rests on the restart check of the node `name`. A peer may be the only
/// one to notice that `id` cannot be dialed.
pub fn stop_rests_on(status: &Value, id: &str, name: &str) -> bool {
    name == id || list(&status["nodes"]).iter().any(|node| node["name"] == name && node["healthy"] == true)
}

/// Fails if one of the `unchecked` nodes has not shown that it could restart.
pub fn require_restart_checks(unchecked: &[String]) -> anyhow::Result<()> {
    ensure!(
        unchecked.is_empty(),
        "the check that {} could restart has no recent result: check that node's disk, its load and its peer port",
        printable::line(&unchecked.join(", "))
    );
    Ok(())
}

pub fn is_primary_too_old(status: &Value) -> bool {
    status["bucket"]["verdict"]["primary_too_old"].as_bool() == Some(true)
}

/// Fails unless the status has no problem, and evidence that the bucket is restorable.
pub fn judge(status: &Value) -> anyhow::Result<()> {
    ensure!(status["trouble"].is_array(), "the node's status has no list of problems: is it netsy?");

    match (list(&status["trouble"]).len(), status["bucket"]["verdict"]["state"].as_str()) {
        (0, _) if status["bucket"]["in_data_directory"] == true => bail!(
            "the store is inside the data directory, so losing that directory loses every key: move the cluster to a \
             bucket (docs/backup.md#move-a-cluster)"
        ),
        (0, Some("restorable")) => Ok(()),
        (0, Some(_)) if is_primary_too_old(status) => {
            bail!("the Primary is too old to report a verdict on the bucket: upgrade it, or run `netsy verify`")
        }
        (0, Some(_)) => bail!("the bucket is not known to be restorable: see bucket_check_failed in the Primary's log"),
        (0, None) => bail!("the node reports no verdict on the bucket: upgrade it, or run `netsy verify`"),
        (1, _) => bail!("the cluster has a problem"),
        (count, _) => bail!("the cluster has {count} problems"),
    }
}

/// What the cluster can still survive, as a line. Empty for a node of an earlier release.
pub fn tolerance(status: &Value) -> String {
    let cluster = &status["cluster"];
    let Some(healthy) = cluster["healthy_voters"].as_u64() else { return String::new() };
    let spare = match cluster["spare_voters"].as_u64() {
        Some(spare @ 1..) => format!("the cluster survives the loss of {spare}"),
        _ => "the cluster can spare none".to_owned(),
    };
    format!("healthy voters: {healthy}; {spare}\n")
}

/// The IDs and client URLs of the voters that make no report to other nodes, as those of earlier releases do not.
pub fn unreported(status: &Value) -> Vec<(String, Vec<String>)> {
    let nodes = list(&status["nodes"]).iter().filter(|node| node.get("healthy").is_some_and(Value::is_null));
    let text = |value: &Value| value.as_str().map(str::to_owned);
    nodes
        .filter_map(|node| Some((text(&node["name"])?, list(&node["client_urls"]).iter().filter_map(text).collect())))
        .collect()
}

/// Judges such a voter by its `own` status. If the voter does not count, the reason joins the problems.
pub fn add_own_status(status: &mut Value, id: &str, own: anyhow::Result<Value>) {
    let checked = own.and_then(|own| {
        let is_same = own["seen_by"] == id && ["id", "uid"].iter().all(|f| own["cluster"][f] == status["cluster"][f]);
        ensure!(is_same, "another node responds at its client URL");

        let is_primary = [&own, &*status].iter().all(|seen| seen["cluster"]["primary"] == id);
        if is_primary && voters(&own) == voters(status) {
            status["cluster"]["voters_confirmed"] = true.into();
        }

        // A status has one problem for each voter that is not connected. If both nodes miss it, neither is at fault.
        let problems = list(&own["trouble"]);
        let missed = missed_voters(status);
        let excused = missed_voters(&own).iter().filter(|name| missed.contains(name)).count();
        let texts: Vec<_> = problems.iter().filter_map(Value::as_str).collect();
        ensure!(problems.len() <= excused, "{}", texts.join("; "));
        Ok(())
    });

    let nodes = status["nodes"].as_array_mut().into_iter().flatten();
    for node in nodes.filter(|node| node["name"] == id) {
        node["healthy"] = checked.is_ok().into();
    }

    let healthy = list(&status["nodes"]).iter().filter(|node| node["healthy"] == true).count() as u64;
    let cluster = &mut status["cluster"];
    let are_voters_confirmed = cluster["voters_confirmed"] == true;
    let needed = if are_voters_confirmed { cluster["needed_voters"].as_u64() } else { None };
    cluster["healthy_voters"] = healthy.into();
    cluster["spare_voters"] = needed.map_or(0, |needed| healthy.saturating_sub(needed)).into();

    if let Err(error) = checked {
        let problem = format!("voter {id} was asked directly, and does not count as healthy: {error:#}");
        status["trouble"] = [list(&status["trouble"]), &[problem.into()]].concat().into();
    }
}

fn missed_voters(status: &Value) -> Vec<&Value> {
    let nodes = list(&status["nodes"]).iter();
    nodes.filter(|node| node["voter"] == true && node["connected"] == false).map(|node| &node["name"]).collect()
}

/// What decides how many voters are needed.
fn voters(status: &Value) -> Vec<&Value> {
    let nodes = list(&status["nodes"]).iter().filter(|node| node["voter"] == true || node["voter_lost"] == true);
    let settings = ["quorum", "copies_min", "elections"].map(|name| &status["cluster"][name]);
    nodes.flat_map(|node| [&node["name"], &node["voter"]]).chain(settings).collect()
}

/// Whether the responding node has a Primary, but may have missed a change of the voters.
pub fn is_unconfirmed(status: &Value) -> bool {
    !status["cluster"]["primary"].is_null() && status["cluster"]["voters_confirmed"] == false
}

/// Fails unless the cluster keeps serving without the node that has this ID.
pub fn can_stop(status: &Value, id: &str) -> anyhow::Result<()> {
    let nodes = list(&status["nodes"]);
    if !nodes.iter().any(|node| node["name"] == id) {
        let names: Vec<_> = nodes.iter().filter_map(|n| n["member_name"].as_str().or(n["name"].as_str())).collect();
        bail!("--can-stop {id:?} is not a node of this cluster: use one of {}", printable::line(&names.join(", ")));
    }
    let needed = status["cluster"].get("needed_voters");
    let needed = needed.context("the responding node is too old to tell: ask an upgraded one")?;
    ensure!(
        !is_unconfirmed(status),
        "the Primary has not confirmed that the responding node knows the current voters: fix any problem above, or ask the \
         Primary"
    );
    ensure!(
        status["bucket"]["verdict"]["state"] != "unrestorable",
        "the bucket is not restorable, so the disks may hold the only copy: keep the nodes running, and fix the problem above"
    );
    for condition in conditions(status)? {
        let blocks_restart = condition.blocks_restart_of.iter().any(|blocked| blocked == id);
        ensure!(
            !blocks_restart,
            "that node could not rejoin after a stop: fix the problem {} above",
            printable::line(&condition.name)
        );
    }

    let others = nodes.iter().filter(|node| node["name"] != id && node["healthy"] == true).count() as u64;
    ensure!(
        needed.as_u64().is_some_and(|needed| others >= needed),
        "the cluster may stop serving without that node: fix any problem above, or add a voter"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn no_node_can_stop_while_the_bucket_is_unrestorable() {
        for state in ["restorable", "behind", "unrestorable"] {
            let nodes = ["a", "b", "c"].map(|name| json!({ "name": name, "healthy": true }));
            let bucket = json!({ "verdict": { "state": state } });
            let status = json!({ "nodes": nodes, "cluster": { "needed_voters": 2 }, "bucket": bucket });
            assert_eq!(can_stop(&status, "a").is_ok(), state != "unrestorable");
        }
    }

    #[test]
    fn the_check_passes_only_without_problems_and_with_a_restorable_bucket() {
        let states = [
            Value::Null,
            json!("unknown"),
            json!("behind"),
            json!("stale"),
            json!("unrestorable"),
            json!("restorable"),
        ];
        for state in states {
            for (problems, is_inside) in [(0, false), (0, true), (1, false), (2, false)] {
                let bucket = json!({ "verdict": { "state": state }, "in_data_directory": is_inside });
                let status = json!({ "trouble": vec!["a problem"; problems], "bucket": bucket });
                assert_eq!(judge(&status).is_ok(), state == "restorable" && problems == 0 && !is_inside, "{status}");
            }
        }
        let verdict = json!({ "state": "unknown", "primary_too_old": true });
        let old = json!({ "trouble": [], "bucket": { "verdict": verdict } });
        assert!(judge(&old).is_err_and(|error| error.to_string().contains("the Primary is too old")));
    }

    #[test]
    fn a_status_without_its_list_of_problems_is_no_all_clear() {
        assert!(judge(&json!({ "bucket": { "verdict": { "state": "restorable" } } })).is_err());
    }

    #[test]
    fn a_condition_keeps_only_the_nodes_that_it_blocks_from_stopping() {
        let nodes = ["a", "b", "c"].map(|name| json!({ "name": name, "healthy": true }));
        let condition = Condition { blocks_restart_of: vec!["a".into(), "c".into()], ..Condition::default() };
        let status = json!({ "nodes": nodes, "cluster": { "needed_voters": 2 }, "conditions": [condition] });
        assert_eq!(["a", "b", "c"].map(|id| can_stop(&status, id).is_ok()), [false, true, false]);
    }

    #[test]
    fn a_restart_check_that_is_missing_or_predates_the_command_does_not_count() {
        let node = |name: &str, version: &str, connected: bool, age: Option<f64>| json!({ "name": name, "version": version, "connected": connected, "restart_checked_seconds_ago": age });
        let nodes = [
            node("recent", "0.5.0", true, Some(0.9)),
            node("old", "0.5.0", true, Some(1.1)),
            node("silent", "0.10.0", true, None),
            node("down", "0.5.0", false, None),
            node("released", "0.4.0", true, None),
        ];
        let unchecked = without_recent_restart_check(&json!({ "nodes": nodes }), Duration::from_secs(1));
        assert_eq!(unchecked, ["old", "silent"]);
        assert!(require_restart_checks(&unchecked).is_err());
    }

    /// As n3 sees a cluster in which the Primary n1, and n2, run an earlier release.
    fn during_upgrade() -> Value {
        let node = |name: &str, healthy: Option<bool>| json!({ "name": name, "voter": true, "healthy": healthy });
        json!({
            "cluster": { "uid": "u", "primary": "n1", "quorum": -1, "healthy_voters": 1, "needed_voters": 2, "voters_confirmed": false },
            "nodes": [node("n1", None), node("n2", None), node("n3", Some(true))],
            "trouble": [],
        })
    }

    #[test]
    fn a_voter_of_an_earlier_release_counts_only_by_its_own_status() {
        type Change = fn(&mut Value);
        // The node whose status differs, and whether n1, n2 and n3 can stop.
        let cases: [(&str, Change, [bool; 3]); 9] = [
            ("n1", |_| {}, [true; 3]),
            ("n2", |own| own["trouble"] = json!(["the disk is full"]), [false, true, false]),
            ("n1", |own| own["trouble"] = json!(["the disk is full"]), [true, false, false]),
            ("n2", |own| own["seen_by"] = json!("n3"), [false, true, false]),
            ("n2", |own| own["cluster"]["uid"] = json!("another"), [false, true, false]),
            ("n2", |own| own["cluster"]["quorum"] = json!(2), [true; 3]),
            ("n1", |own| own["cluster"]["quorum"] = json!(2), [false; 3]),
            ("n1", |own| own["cluster"]["primary"] = json!("n2"), [false; 3]),
            ("n1", |own| own["nodes"][1]["voter"] = json!(false), [false; 3]),
        ];
        for (case, (changed, change, expected)) in cases.into_iter().enumerate() {
            let mut status = during_upgrade();
            for (id, _) in unreported(&status) {
                let mut own = during_upgrade();
                own["seen_by"] = json!(id);
                if id == changed {
                    change(&mut own);
                }
                add_own_status(&mut status, &id, Ok(own));
            }
            assert_eq!(["n1", "n2", "n3"].map(|id| can_stop(&status, id).is_ok()), expected, "case {case}");
            assert_eq!(status["cluster"]["spare_voters"] == 1, expected == [true; 3], "case {case}");
        }
        let mut status = during_upgrade();
        add_own_status(&mut status, "n2", Err(anyhow::anyhow!("connection refused")));
        assert!(status["trouble"][0].as_str().is_some_and(|problem| problem.ends_with("connection refused")));
        assert_eq!(status["cluster"]["healthy_voters"], 1);
    }

    #[test]
    fn a_missing_voter_counts_against_another_only_if_the_responding_node_reaches_it() {
        for (is_missed_by_both, problems, is_healthy) in [(true, 1, true), (true, 2, false), (false, 1, false)] {
            let mut status = during_upgrade();
            let mut own = during_upgrade();
            status["nodes"][1]["connected"] = json!(!is_missed_by_both);
            own["nodes"][1]["connected"] = json!(false);
            own["seen_by"] = json!("n1");
            own["trouble"] = json!(vec!["a problem"; problems]);
            add_own_status(&mut status, "n1", Ok(own));
            assert_eq!(can_stop(&status, "n2").is_ok(), is_healthy, "{status}");
        }
    }

    #[test]
    fn a_node_of_an_earlier_release_lets_no_node_stop() {
        let refusal = can_stop(&json!({ "nodes": [{ "name": "n1" }] }), "n1").unwrap_err();
        assert!(refusal.to_string().contains("too old"));
    }
}

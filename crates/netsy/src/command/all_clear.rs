//! What `netsy status --check` and `--can-stop` conclude from a status.

use super::status::list;
use anyhow::{Context, bail, ensure};
use netsy_api::printable;
use serde_json::Value;

pub fn is_primary_too_old(status: &Value) -> bool {
    status["bucket"]["verdict"]["primary_too_old"].as_bool() == Some(true)
}

/// Fails unless the status has no problem, and evidence that the bucket is restorable.
pub fn judge(status: &Value) -> anyhow::Result<()> {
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

/// Fails unless the cluster keeps serving without the node that has this ID.
pub fn can_stop(status: &Value, id: &str) -> anyhow::Result<()> {
    let nodes = list(&status["nodes"]);
    let node = nodes.iter().find(|node| node["name"] == id).with_context(|| {
        let names: Vec<_> = nodes.iter().filter_map(|n| n["member_name"].as_str().or(n["name"].as_str())).collect();
        format!("--can-stop {id:?} is not a node of this cluster: use one of {}", printable::line(&names.join(", ")))
    })?;
    let can_stop = node["can_stop"].as_bool().context("the responding node is too old to tell: ask an upgraded one")?;
    ensure!(can_stop, "the cluster may stop serving without that node: fix any problem above, or add a voter");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
        let old = json!({ "bucket": { "verdict": { "state": "unknown", "primary_too_old": true } } });
        assert!(judge(&old).is_err_and(|error| error.to_string().contains("the Primary is too old")));
    }

    #[test]
    fn a_node_of_an_earlier_release_lets_no_node_stop() {
        assert!(can_stop(&json!({ "nodes": [{ "name": "n1", "can_stop": true }] }), "n1").is_ok());
        assert!(can_stop(&json!({ "nodes": [{ "name": "n1" }] }), "n1").is_err());
    }
}

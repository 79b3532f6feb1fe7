//! `replication.elections` and `replication.keep_vote_on_stop`.

use super::reader::{Reader, SettingSource};
use netsy_node::Elections;

const KEY: &str = "replication.elections";
const KEEP_VOTE_KEY: &str = "replication.keep_vote_on_stop";

/// `None` unless the file chooses.
pub(super) fn read(r: &mut Reader<'_>) -> Option<Elections> {
    let is_chosen = r.has(KEY);
    let named = r.one_of(KEY, Elections::Voters.name(), &Elections::ALL.map(Elections::name));
    if is_chosen { Elections::named(&named) } else { None }
}

/// `None` unless the file chooses.
pub(super) fn read_keep_vote(r: &mut Reader<'_>) -> Option<bool> {
    let keeps_vote = r.optional_bool(KEEP_VOTE_KEY);
    if keeps_vote.is_none() {
        r.record_effective(KEEP_VOTE_KEY, "false".to_owned(), SettingSource::Default);
    }
    keeps_vote
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse;
    use netsy_api::ids::NodeId;
    use serde_json::{Value, json};

    fn options(replication: &Value) -> Result<(Elections, bool, Option<bool>), Vec<String>> {
        let file = json!({ "cluster_id": "c", "storage": { "bucket_name": "b" }, "replication": replication });
        let node_id = NodeId::new("n").expect("valid");
        let settings = parse(&file.to_string())?.config.node_settings(node_id, "data".into());
        Ok((settings.initial_elections(), settings.elections.is_some(), settings.keep_vote_on_stop))
    }

    #[test]
    fn the_voters_elect_unless_the_file_chooses_otherwise() {
        assert_eq!(options(&json!({})), Ok((Elections::Voters, false, None)));
        assert_eq!(options(&json!({ "elections": "bucket" })), Ok((Elections::Bucket, true, None)));
        let both = json!({ "elections": "voters", "keep_vote_on_stop": true });
        assert_eq!(options(&both), Ok((Elections::Voters, true, Some(true))));
        let refused = options(&json!({ "elections": "raft" })).expect_err("an unknown value");
        assert!(refused[0].contains("raft") && refused[0].contains("voters"), "{refused:?}");
    }
}

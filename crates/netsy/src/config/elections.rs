//! `replication.elections`, whose default depends on the command, and `replication.keep_vote_on_stop`.

use super::reader::{Reader, Source};
use netsy_node::Elections;

const KEY: &str = "replication.elections";
const KEEP_VOTE_KEY: &str = "replication.keep_vote_on_stop";

/// `None` unless the file chooses.
pub(super) fn read(r: &mut Reader<'_>) -> Option<Elections> {
    let is_chosen = r.has(KEY);
    let named = r.one_of(KEY, Elections::Bucket.name(), &Elections::ALL.map(Elections::name));
    if is_chosen { Elections::named(&named) } else { None }
}

pub(super) fn read_keep_vote(r: &mut Reader<'_>) -> bool {
    r.optional_bool(KEEP_VOTE_KEY).unwrap_or_else(|| {
        r.note(KEEP_VOTE_KEY, "false".to_owned(), Source::Default);
        false
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse;
    use netsy_api::ids::NodeId;
    use serde_json::{Value, json};

    fn options(replication: &Value, default: Elections) -> Result<(Elections, bool, bool), Vec<String>> {
        let file = json!({ "cluster_id": "c", "storage": { "bucket_name": "b" }, "replication": replication });
        let node_id = NodeId::new("n").expect("valid");
        let mut settings = parse(&file.to_string())?.config.node_settings(node_id, "data".into());
        settings.default_elections = default;
        Ok((settings.initial_elections(), settings.elections.is_some(), settings.keep_vote_on_stop))
    }

    #[test]
    fn the_file_overrides_the_commands_default() {
        assert_eq!(options(&json!({}), Elections::Voters), Ok((Elections::Voters, false, false)));
        assert_eq!(options(&json!({ "elections": "bucket" }), Elections::Voters), Ok((Elections::Bucket, true, false)));
        let both = json!({ "elections": "voters", "keep_vote_on_stop": true });
        assert_eq!(options(&both, Elections::Bucket), Ok((Elections::Voters, true, true)));
        let refused = options(&json!({ "elections": "raft" }), Elections::Bucket).expect_err("an unknown value");
        assert!(refused[0].contains("raft") && refused[0].contains("voters"), "{refused:?}");
    }
}

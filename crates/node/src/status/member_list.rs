//! The members in the JSON of etcd's `GET /members`.

use crate::membership::members::MemberInfo;
use bytes::Bytes;
use serde_json::{Value, json};

/// Like etcd, omits the fields that a member lacks until it has started, and `isLearner` for a voter.
pub(crate) fn to_json(members: &[MemberInfo]) -> Bytes {
    let member = |member: &MemberInfo| {
        let mut fields = json!({ "id": member.id, "peerURLs": member.peer_urls });
        if member.learner {
            fields["isLearner"] = true.into();
        }
        if !member.name.is_empty() {
            fields["name"] = json!(member.name);
        }
        if !member.client_urls.is_empty() {
            fields["clientURLs"] = json!(member.client_urls);
        }
        fields
    };
    format!("{}\n", members.iter().map(member).collect::<Value>()).into()
}

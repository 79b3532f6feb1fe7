//! etcd's member names. A member that was added to a running cluster has a generated node ID, which its operator never chose.

use super::node_client::NodeArgs;
use crate::input::node_name;
use netsy_api::operator::ClusterView;
use netsy_node::report::{ClusterStatus, Node};
use serde_json::Value;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Node IDs and their members' names, made printable. Names that two members share are left out.
#[derive(Default)]
pub struct MemberNames(Vec<(String, String)>);

impl MemberNames {
    pub fn of(status: &ClusterStatus) -> Self {
        let named = |node: &Node| Some((node.name.clone(), node.member_name.as_ref()?.escape_debug().to_string()));
        let all: Vec<_> = status.nodes.iter().filter_map(named).collect();

        let is_unique = |(id, name): &&(String, String)| {
            let mut others = all.iter().filter(|(other_id, _)| other_id != id);
            others.all(|(other_id, other_name)| other_id != name && other_name != name)
        };
        Self(all.iter().filter(is_unique).cloned().collect())
    }

    /// Empty if the endpoint has no status, as when it serves only gRPC. Must not be called within a runtime.
    pub fn fetch(node: &NodeArgs) -> Self {
        let fetch = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
            let (_, _, body) =
                runtime.block_on(async { tokio::time::timeout(TIMEOUT, node.get("/status")).await }).ok()?.ok()?;
            let json: Value = serde_json::from_slice(&body).ok()?;
            ClusterStatus::from_json(&json).ok()
        };
        fetch().as_ref().map(Self::of).unwrap_or_default()
    }

    /// The node ID for a member name or node ID that a user typed.
    pub fn id(&self, typed: &str) -> String {
        self.0.iter().find(|(_, name)| name == typed).map_or_else(|| node_name(typed), |(id, _)| id.clone())
    }

    pub fn name<'a>(&'a self, id: &'a str) -> &'a str {
        self.0.iter().find(|(known, _)| known == id).map_or(id, |(_, name)| name)
    }

    /// The view with names in place of IDs.
    pub fn in_view(&self, mut view: ClusterView) -> ClusterView {
        let ids = view.nodes.iter_mut().map(|node| &mut node.node_id);
        for id in ids.chain([&mut view.primary, &mut view.elector, &mut view.seen_by]) {
            *id = self.name(id).to_owned();
        }
        view
    }

    /// The status with names in place of IDs.
    pub fn in_status(&self, mut status: ClusterStatus) -> ClusterStatus {
        let mut ids = vec![&mut status.seen_by];
        ids.extend(status.cluster.primary.as_mut());
        ids.extend(status.cluster.elector.as_mut());
        ids.extend(status.conditions.iter_mut().map(|condition| &mut condition.node));
        ids.extend(status.slow.iter_mut().map(|slow| &mut slow.node));
        ids.extend(status.nodes.iter_mut().map(|node| &mut node.name));
        ids.extend(status.elections.iter_mut().map(|election| &mut election.primary));
        ids.extend(status.bucket.snapshots.iter_mut().flatten().map(|snapshot| &mut snapshot.node));

        for id in ids {
            *id = self.name(id).to_owned();
        }
        status
    }
}

//! etcd's member names. A member that was added to a running cluster has a generated node ID, which its operator never chose.

use super::node_client::NodeArgs;
use crate::input::node_name;
use netsy_api::operator::ClusterView;
use serde_json::Value;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);
/// The fields of a status that hold a node ID.
const ID_FIELDS: [&str; 5] = ["name", "node", "primary", "elector", "seen_by"];

/// Node IDs and their members' names, made printable. Names that two members share are left out.
#[derive(Default)]
pub struct MemberNames(Vec<(String, String)>);

impl MemberNames {
    pub fn of(status: &Value) -> Self {
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let named = |node: &Value| {
            Some((node["name"].as_str()?.to_owned(), node["member_name"].as_str()?.escape_debug().to_string()))
        };
        let all: Vec<_> = nodes.filter_map(named).collect();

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
            serde_json::from_slice(&body).ok()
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

    /// Replaces the IDs in a status by names.
    pub fn apply(&self, status: &mut Value) {
        match status {
            Value::Array(items) => {
                for item in items {
                    self.apply(item);
                }
            }
            Value::Object(fields) => {
                for (field, value) in fields {
                    match value {
                        Value::String(id) if ID_FIELDS.contains(&field.as_str()) => *id = self.name(id).to_owned(),
                        other => self.apply(other),
                    }
                }
            }
            _ => {}
        }
    }
}

//! Gathers the facts of a restore and plans it, without writing anything.

use super::users;
use crate::contract::{self, Contents, Flags, LaterAccess, Plan, TargetFacts};
use crate::error::{Error, Result};
use crate::point::now;
use crate::source::{LaterState, RestoreSource};
use crate::state::{Records, State};
use netsy_api::log::Record;
use netsy_bucket::control::member::initial_cluster;
use netsy_runtime::progress::Progress;

/// A restore that meets the contract.
pub struct Prepared<'a> {
    pub plan: Plan,
    pub contents: Contents,
    pub(super) source: &'a RestoreSource,
    pub(super) state: State,
    /// Of the last known state of the source's cluster. Empty if that is the restored point.
    pub(super) later_records: Records,
}

impl<'a> Prepared<'a> {
    /// Reads the source's keys at the point, and the users and roles that its cluster had last.
    pub async fn new(
        source: &'a RestoreSource,
        target: &TargetFacts,
        flags: &Flags,
        progress: &Progress,
    ) -> Result<Self> {
        let mut facts = source.facts.clone();
        facts.location = facts.location.as_deref().map(resolved);
        let target = TargetFacts { location: resolved(&target.location), ..target.clone() };
        let refused = |refusal| Error::Refused { name: source.name(), refusal };
        contract::screen(&facts, &target, flags).map_err(refused)?;

        let state = source.read_state(flags.point, progress).await?;
        let access = |records: &Records| users::access(records).map_err(|error| Error::unusable(source.name(), error));
        let (later_access, later_records) = match source.later_state(flags.point).await? {
            LaterState::Unchanged => (LaterAccess::Unchanged, Records::new()),
            LaterState::Unreadable => (LaterAccess::LastReadable(None), Records::new()),
            LaterState::LastReadable(records) => (LaterAccess::LastReadable(Some(access(&records)?)), records),
            LaterState::Latest(records) => (LaterAccess::Latest(access(&records)?), records),
        };

        let member_lists = [members(&later_records), members(&state.records), source.recorded_members()];
        let contents = Contents {
            at: state.at,
            issued: source.issued(state.at).await?,
            access: access(&state.records)?,
            later_access,
            members: member_lists.into_iter().find(|members| !members.is_empty()).unwrap_or_default(),
        };
        let plan = contract::plan(&facts, &contents, &target, flags, now()).map_err(refused)?;
        Ok(Self { plan, contents, source, state, later_records })
    }
}

fn members(records: &Records) -> Vec<String> {
    let of_members = records.iter().filter(|(name, _)| name.starts_with(Record::MEMBER_PREFIX.as_bytes()));
    initial_cluster(of_members.map(|(_, record)| &record[..]))
}

/// A directory has many URLs, through links and `..`.
fn resolved(location: &str) -> String {
    match location.strip_prefix("file://").and_then(|path| std::fs::canonicalize(path).ok()) {
        Some(path) => format!("file://{}", path.display()),
        None => location.to_owned(),
    }
}

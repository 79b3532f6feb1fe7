//! Keeps a restore to an earlier point from turning authentication off.

use crate::error::{Error, Result};
use crate::point::{Moment, Point};
use crate::state::State;
use crate::timeline::Timeline;
use netsy_api::record::{AuthSettings, Migration};
use netsy_mvcc::auth::SETTINGS;
use prost::Message;

/// Only the system records are needed, so this keeps the keys out of memory.
const RARE_PREFIX: &[u8] = &[0xff; 16];

/// The restore reports settings that do not decode.
fn is_enabled(state: &State) -> bool {
    let settings = state.records.get(SETTINGS.as_bytes());
    settings.is_some_and(|value| AuthSettings::decode(&value[..]).is_ok_and(|settings| settings.enabled))
}

/// Damage after a point must not prevent its restore. Each attempt may find more damage, and with it an earlier end.
async fn last_readable(source: &Timeline) -> Result<Option<State>> {
    let mut end = source.ranges().await?.last().map(|range| range.last.revision);
    while let Some(revision) = end {
        match source.state(Point::Revision(revision), RARE_PREFIX).await {
            Err(Error::Unavailable { ranges, .. }) => {
                end = ranges.last().map(|range| range.last.revision).filter(|end| *end < revision);
            }
            state => return state.map(Some),
        }
    }
    Ok(None)
}

/// Gives `state` the users and roles of the source's last readable state, if only that has authentication. Returns that
/// state's point.
pub(super) async fn adopt_later(state: &mut State, source: &Timeline) -> Result<Option<Moment>> {
    if is_enabled(state) {
        return Ok(None);
    }
    let Some(mut later) = last_readable(source).await? else { return Ok(None) };
    if !is_enabled(&later) {
        return Ok(None);
    }

    // This record says whether the keys are complete, so it belongs to their point.
    let migration = Migration::RECORD.as_bytes();
    later.records.remove(migration);
    later.records.extend(state.records.remove_entry(migration));
    state.records = later.records;
    Ok(Some(later.at))
}

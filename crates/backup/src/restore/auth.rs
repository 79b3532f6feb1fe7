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

/// Gives `state` the users and roles of the source's last readable state, if only that has authentication. Returns that
/// state's point.
pub(super) async fn adopt_later(state: &mut State, source: &Timeline) -> Result<Option<Moment>> {
    if is_enabled(state) {
        return Ok(None);
    }
    let Some(last) = source.ranges().await?.last().map(|range| range.last) else { return Ok(None) };

    let mut later = match source.state(Point::Revision(last.revision), RARE_PREFIX).await {
        // Damage after the point must not prevent its restore.
        Err(Error::Unavailable { .. }) => return Ok(None),
        later => later?,
    };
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

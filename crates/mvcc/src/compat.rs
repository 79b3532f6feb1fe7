//! Released items that others have superseded.

use crate::auth::AuthState;
use crate::system_records::decode;
use netsy_api::ids::Position;
use netsy_api::log::Record;
use netsy_api::record::Migration;

impl AuthState {
    /// Applies the record in `row`, and returns the row that it replaces. An error leaves the state untouched.
    pub fn apply(&mut self, record: Record<'_>, row: Position) -> Result<Option<Position>, String> {
        let replaced = if record.name == Migration::RECORD.as_bytes() {
            decode::<Migration>(record.value).map(|_| self.set_row(record, row))
        } else {
            self.apply_record(record, row)
        };
        replaced.map_err(|error| error.to_string())
    }
}

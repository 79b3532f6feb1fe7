//! Released items that others have superseded.

use crate::auth::AuthState;
use crate::error::Error;
use crate::range_reader::RangeReader;
use crate::store::Store;
use crate::system_records::decode;
use netsy_api::ids::Position;
use netsy_api::log::Record;
use netsy_api::record::Migration;
use netsy_api::writer::Writer;

impl AuthState {
    /// Applies the record in `row`, and returns the row that it replaces. An error leaves the state untouched.
    pub fn apply(&mut self, record: Record<'_>, row: Position) -> Result<Option<Position>, String> {
        let replaced = if record.name == Migration::RECORD.as_bytes() {
            decode::<Migration>(record.value).map(|_| self.set_row(record, row))
        } else if record.name == Writer::RECORD {
            Ok(self.set_row(record, row))
        } else {
            self.apply_record(record, row)
        };
        replaced.map_err(|error| error.to_string())
    }
}

impl RangeReader {
    /// The former name of [`resume_in`](Self::resume_in).
    #[deprecated(note = "renamed to `resume_in`")]
    pub fn go_on_in(&mut self, store: &Store) -> Result<(), Error> {
        self.resume_in(store)
    }
}

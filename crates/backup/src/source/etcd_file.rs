//! An etcd snapshot or database as a source of rows.

use crate::error::{Error, Result};
use crate::point::{Moment, now};
use crate::scan::Output;
use netsy_api::ids::{LogIndex, Position, Term};
use netsy_api::log::Row;
use netsy_etcd_files::EtcdFile;
use std::io;

pub(super) async fn scan(file: EtcdFile, output: Output) -> Result<Moment> {
    output
        .blocking(move |output| {
            let time = now();
            let mut position = Position(0);
            let read = file.for_each(&mut |revision, sub, mutation| {
                position = position.next();
                let row = Row { position, index: LogIndex(position.0), term: Term(1), time, revision, sub, mutation };
                output.push(row).map_err(io::Error::other)
            });
            Ok(Moment { revision: read.map_err(|error| Error::unusable(&file.name, error))?, time })
        })
        .await
}

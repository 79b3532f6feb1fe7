//! Seals the object log, which fences earlier Primaries (R4).

use super::loader::fact;
use super::restore_sink::EngineSink;
use super::rules;
use crate::cluster::manifest::convert::failed_call;
use crate::error::StartError;
use crate::host::failpoint;
use crate::object_log::chunk::ChunkWriter;
use crate::object_log::loader::{LoadEvents, Loader};
use crate::telemetry::record_outcome;
use netsy_api::ids::{ChunkSeq, Term};
use netsy_bucket::log::reader::LogPiece as ReadPiece;
use netsy_bucket::log::{Created, NewChunk};
use netsy_objects::layout;
use netsy_protocol::event::{BucketResult, CallId};

impl Loader {
    /// Creates the seal at the sequence number after the log's end (R4).
    pub(crate) async fn create_seal(
        &self,
        driver: &dyn LoadEvents,
        call: CallId,
        seq: ChunkSeq,
        term: Term,
    ) -> BucketResult {
        // The empty task returns once the log thread has run its queue, including any truncation.
        if rules::seal_awaits_truncation() && self.log_thread.with(|_| ()).await.is_err() {
            return BucketResult::Unknown;
        }

        let progress = &self.progress;
        let Some(mut point) = *progress.loaded.lock() else {
            return BucketResult::Refused("cannot seal the object log before reading it".to_string());
        };
        if point.seq.next() != seq {
            return BucketResult::Refused(format!(
                "the object log was read to chunk {}, which does not directly precede {seq}",
                point.seq
            ));
        }

        // Every attempt uses the same bytes (R3). A seal after a gap may have the same number and another index (R29).
        let wanted = (seq, term, point.last_index);
        let cached =
            progress.seal.lock().clone().filter(|(_, sealed)| (sealed.seq, sealed.term, sealed.last_index) == wanted);
        let (seal, sealed) = match cached {
            Some(cached) => cached,
            None => {
                let writer = ChunkWriter::new(&self.registry, term);
                let seal = match NewChunk::encode(writer.meta_after(&point), &[]) {
                    Ok(seal) => seal,
                    Err(error) => return BucketResult::Refused(error.to_string()),
                };
                let encoded = (seal, writer.point_after(&point, &[]));
                *progress.seal.lock() = Some(encoded.clone());
                encoded
            }
        };

        let mut waiting = self.health.log.call();
        let created = self.object_log.create(&seal).await.map_err(StartError::from);
        record_outcome(&mut waiting, created.as_ref().err());

        match created {
            Ok(Created::Landed) => {
                failpoint::hit("start.sealed");
                BucketResult::Sealed(fact(&sealed))
            }
            Ok(Created::CleanedUp) => BucketResult::SealCleanedUp,
            // Another chunk has the seal's number. Store its entries and advance `point`, so that the next seal follows it.
            Ok(Created::Taken(chunk)) => {
                let piece = ReadPiece::from_chunk(layout::chunk(chunk.meta.seq), *chunk);
                let adopt_chunk = async {
                    let known_entries = point.follow(&piece)?;
                    let entries = piece.entries.get(known_entries..).unwrap_or_default();
                    let mut sink = EngineSink::new(self, driver, call, &mut waiting);
                    sink.entries(entries, &piece.chunks, &point).await?;
                    sink.stored().await
                };
                match adopt_chunk.await {
                    Ok(()) => {
                        *progress.loaded.lock() = Some(point);
                        BucketResult::SealTaken(fact(&point))
                    }
                    Err(error) => failed_call(error),
                }
            }
            Err(error) => failed_call(error),
        }
    }

    /// R4: lists again after the seal. The seal is void if a later chunk exists.
    pub(crate) async fn check_seal(&self, seq: ChunkSeq) -> BucketResult {
        let mut waiting = self.health.log.call();
        let found = self.object_log.anything_after(seq).await.map_err(StartError::from);
        record_outcome(&mut waiting, found.as_ref().err());
        match found {
            Ok(found) => BucketResult::AnythingAfter(found),
            Err(error) => failed_call(error),
        }
    }
}

//! The value that a step writes, which for a Kubernetes object is not simply the earlier value.

use super::{Step, UndoPlan};
use crate::kubernetes::lifecycle::{restored, updated};
use jiff::Timestamp;
use netsy_api::ids::Revision;
use netsy_backup::Values;
use std::io;
use std::os::unix::fs::FileExt;

/// How a step writes its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manner {
    /// The key is not Kubernetes', or its value is opaque.
    Verbatim,
    /// An object that is absent or terminating returns, as [`restored`].
    Restore,
    /// A newer object of the same name leaves, and then the earlier object is restored.
    Replace,
    /// The object is [`updated`].
    Update,
    /// The object leaves by its [`Exit`](crate::kubernetes::lifecycle::Exit).
    Leave,
}

/// What the cluster had for a step's key when the plan was made.
#[derive(Clone, Copy)]
pub(crate) struct Live {
    pub(crate) create_revision: Revision,
    pub(super) offset: u64,
    pub(super) length: usize,
}

impl UndoPlan {
    /// The value that a put of the plan overwrites, or that of a Kubernetes object that the plan deletes.
    pub fn live_value(&self, step: &Step) -> io::Result<Option<Vec<u8>>> {
        let Some(live) = step.live else { return Ok(None) };
        let mut value = vec![0; live.length];
        self.live_values.read_exact_at(&mut value, live.offset)?;
        Ok(Some(value))
    }

    /// What the step writes over `live`. `None` for a deletion.
    pub fn new_value(&self, step: &Step, values: &Values, live: Option<&[u8]>) -> io::Result<Option<Vec<u8>>> {
        let Some(wanted) = &step.wanted else { return Ok(None) };
        let earlier = values.get(wanted)?;
        let resource = self.layout.resource(&step.key);

        // An opaque value returns as it was.
        Ok(Some(match step.manner {
            Manner::Verbatim | Manner::Leave => earlier,
            Manner::Restore => restored(resource, &earlier, live, now()).unwrap_or(earlier),
            Manner::Replace => restored(resource, &earlier, None, now()).unwrap_or(earlier),
            Manner::Update => live
                .and_then(|live| updated(resource, &earlier, live))
                .ok_or_else(|| io::Error::other("the encoding of an object has changed since the plan was made"))?,
        }))
    }
}

pub(crate) fn now() -> Timestamp {
    Timestamp::from_millisecond(netsy_backup::now().0).unwrap_or_default()
}

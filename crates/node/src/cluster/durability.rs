//! A cluster is never less durable than a member's settings state.
//!
//! Each node publishes what its settings state in its registration. The Primary strengthens the manifest to meet all those
//! statements, and evaluates no client's write until it has. Only an operator weakens the manifest.

use netsy_bucket::control::durability::{Durability, StatedDurability};
use netsy_protocol::manifest::Manifest;

pub(crate) fn of(manifest: &Manifest) -> Durability {
    Durability { quorum: manifest.quorum, copies_min: manifest.copies_min }
}

/// The settings that `manifest` must change to, or `None` if it meets all `statements`.
pub(crate) fn required(manifest: &Manifest, statements: impl Iterator<Item = StatedDurability>) -> Option<Durability> {
    let present = of(manifest);
    let required = statements.fold(present, |durability, stated| durability.meeting(stated, manifest.voters.len()));
    (required != present).then_some(required)
}

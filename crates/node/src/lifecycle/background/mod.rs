//! Tasks that run for as long as the node does.

pub(super) mod complete_until;
pub(super) mod discovery;
pub(super) mod durability;
pub(super) mod feature_level;
pub(super) mod housekeeping;
pub(super) mod nospace;
pub(super) mod stall;
pub(super) mod undialable;

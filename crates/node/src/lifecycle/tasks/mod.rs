//! Background tasks that belong to no component.

pub(crate) mod eviction;
pub(crate) mod housekeeping;
pub(crate) mod nospace;

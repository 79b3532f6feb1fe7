//! Background tasks that belong to no component.

pub(crate) mod housekeeping;
pub(crate) mod nospace;

//! Compares and searches the changes in a history.

pub(crate) mod changes;
pub(crate) mod comparison;
pub(crate) mod difference;
pub(crate) mod earlier;
pub(crate) mod index;
pub(crate) mod inverse;
pub(crate) mod names;
pub(crate) mod numbers;
pub(crate) mod search;
pub(crate) mod survey;

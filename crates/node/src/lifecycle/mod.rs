//! A node's life: its start, the tasks that run beside the driver, its peers' requests, and its stop.

pub(crate) mod peers;
pub(crate) mod prepare;
pub(crate) mod rehearsal;
mod rules;
pub(crate) mod settings;
pub(crate) mod start;
pub(crate) mod stop;
mod tasks;

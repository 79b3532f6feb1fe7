//! Tests the watch hub against an in-memory model: a store with history, a database that lags behind it, two-phase
//! compactions, and observers that know what each watcher must receive.

mod floor;
mod model;
mod observer;
mod replay_end;
mod sharing;
mod threads;
mod world;

//! Whether the start can listen on all of its addresses.

use super::files::check_directory_of;
use super::{NextStart, Predecessor, StepResult};
use netsy_net::{Address, ListenError, Listener};

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on both {first} and {second}: give each listener its own address")]
struct SharedAddress {
    first: Address,
    second: Address,
}

pub(super) fn check(next: &NextStart, predecessor: &Predecessor) -> StepResult {
    let mut checked: Vec<&Address> = vec![];
    for listener in next.listeners() {
        let address = &listener.address;
        if let Some(first) = checked.iter().find(|first| first.conflicts_with(address)) {
            return Err(SharedAddress { first: (*first).clone(), second: address.clone() }.into());
        }

        let bound =
            if may_hold(predecessor, address) { Listener::check_valid(address) } else { Listener::check_free(address) };
        bound.map_err(|error| ListenError { address: address.clone(), error })?;
        if let Address::Unix(path) = address {
            check_directory_of(path)?;
        }
        checked.push(address);
    }
    Ok(())
}

/// Whether `address` may be taken only until the `predecessor` exits.
fn may_hold(predecessor: &Predecessor, address: &Address) -> bool {
    match predecessor {
        Predecessor::Gone => false,
        Predecessor::Unknown => true,
        Predecessor::Running(running) => running.started.listeners().any(|own| own.address.conflicts_with(address)),
    }
}

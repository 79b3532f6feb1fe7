//! Loopback ports for the servers that tests start.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// Below the kernel's ephemeral range, so that no outgoing connection takes a port while its server is down.
const PORTS: Range<u16> = 10_000..30_000;
const BLOCK: u16 = 100;

/// The unused ports of this process's current block.
static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);

/// Returns a loopback address that no other test uses, in this process or another.
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_ports(1))
}

/// Reserves `count` consecutive ports until this process exits, and returns the first.
pub fn free_ports(count: u16) -> u16 {
    assert!(count <= BLOCK, "at most {BLOCK} consecutive ports can be reserved");
    let mut unused = UNUSED.lock().expect("no panic while reserving ports");
    loop {
        if unused.len() < usize::from(count) {
            *unused = reserve_block();
        }
        let first = unused.start;
        unused.start += count;
        if (first..first + count).all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()) {
            return first;
        }
    }
}

/// A UDP socket on the block's first port acts as a lock between processes. It leaves the TCP port free.
fn reserve_block() -> Range<u16> {
    let mut blocks = PORTS.step_by(usize::from(BLOCK));
    let locked = blocks.find_map(|first| Some((first, UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?)));
    let (first, lock) = locked.expect("a free block of ports");
    std::mem::forget(lock);
    first..first + BLOCK
}

//! Loopback ports for the servers that tests start.

use std::net::{Ipv4Addr, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use tokio::net::TcpSocket;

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
        if (first..first + count).all(is_free) {
            return first;
        }
    }
}

/// Binds without listening. A child that another thread forks meanwhile keeps the socket until its exec, and a listener
/// would then pass for the server, or keep it from binding.
fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).and_then(|()| socket.bind((Ipv4Addr::LOCALHOST, port).into())).is_ok()
}

/// A UDP socket on the block's first port acts as a lock between processes. It leaves the TCP port free.
fn reserve_block() -> Range<u16> {
    let mut blocks = PORTS.step_by(usize::from(BLOCK));
    let locked = blocks.find_map(|first| Some((first, UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?)));
    let (first, lock) = locked.expect("a free block of ports");
    std::mem::forget(lock);
    first..first + BLOCK
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::process::Command;

    #[test]
    fn a_port_with_a_listener_is_not_free() {
        let listener = TcpListener::bind(free_address()).unwrap();
        assert!(!is_free(listener.local_addr().unwrap().port()));
    }

    #[test]
    fn a_check_during_a_fork_leaves_no_listener() {
        let port = free_ports(1);
        let forks = std::thread::spawn(|| (0..200).for_each(|_| _ = Command::new("true").status().unwrap()));
        while !forks.is_finished() {
            assert!(is_free(port));
            assert!(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err());
        }
        forks.join().unwrap();
    }
}

//! The process's open-file limit, and its division among the listening ports.
//!
//! Every port caps its connections, so that none can take the descriptors of the others, the local database or the bucket.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Soft limits to try, in order. macOS reports no hard limit but may reject values above `kern.maxfilesperproc`.
const SOFT_LIMITS: [u64; 3] = [1 << 20, 24_576, 10_240];
/// Bounds of the descriptors that clients cannot use.
const RESERVE_MIN: usize = 256;
const RESERVE_MAX: usize = 2_048;

/// Raises the soft limit towards the hard limit. Never lowers it; the caps adapt to whatever results.
pub fn raise_limit() {
    let Rlimit { current: Some(current), maximum } = getrlimit(Resource::Nofile) else { return };
    for wanted in SOFT_LIMITS.map(|limit| limit.min(maximum.unwrap_or(u64::MAX))) {
        if wanted <= current || setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).is_ok() {
            return;
        }
    }
}

/// The most connections that each port can afford.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionCaps {
    /// The open-file limit from which the caps follow.
    pub open_files: usize,
    /// On the client port.
    pub clients: usize,
    /// On the peer port.
    pub peers: usize,
    /// On the health port.
    pub probes: usize,
}

impl ConnectionCaps {
    /// The caps under the current soft limit.
    pub fn current() -> Self {
        let limit = getrlimit(Resource::Nofile).current;
        Self::under(limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX))
    }

    fn under(open_files: usize) -> Self {
        let reserve = (open_files / 4).clamp(RESERVE_MIN, RESERVE_MAX).min(open_files / 4 * 3);
        Self { open_files, clients: open_files - reserve, peers: reserve / 4, probes: reserve / 8 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_ports_leave_descriptors_for_the_database_and_the_bucket() {
        for (limit, expected) in [(256, (64, 48, 24)), (1_024, (768, 64, 32)), (22_048, (20_000, 512, 256))] {
            let caps = ConnectionCaps::under(limit);
            assert_eq!((caps.clients, caps.peers, caps.probes), expected);
            assert!(limit - caps.clients - caps.peers - caps.probes >= 120);
        }
    }
}

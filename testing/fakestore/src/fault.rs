//! Faults to inject into calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// The kinds of calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    /// GET or HEAD of an object.
    Get,
    /// PUT of a whole object.
    Put,
    Delete,
    List,
}

/// Selects calls by operation and key.
#[derive(Debug, Clone)]
pub struct Calls {
    op: Option<Op>,
    prefix: String,
    suffix: String,
    /// The prefix is the whole key.
    exact: bool,
}

impl Calls {
    /// `pattern` is a key with at most one `*` wildcard. The key of a listing is its prefix.
    pub fn new(op: impl Into<Option<Op>>, pattern: &str) -> Calls {
        let (prefix, suffix, exact) = match pattern.split_once('*') {
            Some((prefix, suffix)) => (prefix, suffix, false),
            None => (pattern, "", true),
        };
        Calls { op: op.into(), prefix: prefix.into(), suffix: suffix.into(), exact }
    }

    pub fn all() -> Calls {
        Calls::new(None, "*")
    }

    pub(crate) fn matches(&self, op: Op, key: &str) -> bool {
        self.op.is_none_or(|o| o == op)
            && key.starts_with(&self.prefix)
            && key.ends_with(&self.suffix)
            && (if self.exact { key == self.prefix } else { key.len() >= self.prefix.len() + self.suffix.len() })
    }
}

/// The fault. With `…Before` the request is not applied; with `…After` it is applied first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultKind {
    /// Responds with this status. The error code is SlowDown for 503, ConditionalRequestConflict for 409,
    /// AuthenticationRequired for 401 and InternalError for 500.
    StatusBefore(u16),
    StatusAfter(u16),
    /// Not done, and rejected with this status and error code.
    Rejected(u16, &'static str),
    /// Not done: a proxy in front of the store responds with this status and body.
    Proxy(u16, &'static str),
    CloseBefore,
    CloseAfter,
    /// No response for this long, then the connection closes.
    StallBefore(Duration),
    StallAfter(Duration),
    /// No response. The request is applied after this delay, even if the client is gone.
    ApplyLate(Duration),
    /// Handled normally after this delay.
    Delay(Duration),
    /// A read's body ends after this many bytes, although `Content-Length` declares all of them.
    CutBody(usize),
    /// A read's body is truncated to this many bytes, with a matching `Content-Length`.
    ShortBody(usize),
    /// One bit of a read's body is flipped, in the byte at this offset.
    FlipBody(usize),
    /// A write is applied, but its response lacks the version headers.
    NoVersion,
    /// Not applied. The response has status 200 and an error body, as Amazon S3's may.
    ErrorInside,
}

#[derive(Debug, Clone)]
pub struct Fault {
    calls: Calls,
    kind: FaultKind,
    skip: u64,
    times: u64,
}

impl Fault {
    /// Affects every matching call, until the faults are cleared.
    pub fn new(calls: Calls, kind: FaultKind) -> Fault {
        Fault { calls, kind, skip: 0, times: u64::MAX }
    }

    /// Leaves the first `n` matching calls alone.
    pub fn skip(self, n: u64) -> Fault {
        Fault { skip: n, ..self }
    }

    /// Only `n` calls.
    pub fn times(self, n: u64) -> Fault {
        Fault { times: n, ..self }
    }

    /// The first matching call only.
    pub fn once(self) -> Fault {
        self.times(1)
    }
}

/// Counts the calls that a fault affected.
#[derive(Debug, Clone, Default)]
pub struct FaultHandle(Arc<AtomicU64>);

impl FaultHandle {
    /// The number of affected calls.
    pub fn hits(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Faults(Mutex<Vec<Armed>>);

#[derive(Debug)]
struct Armed {
    fault: Fault,
    hits: FaultHandle,
}

impl Faults {
    pub fn add(&self, fault: Fault) -> FaultHandle {
        let hits = FaultHandle::default();
        self.0.lock().push(Armed { fault, hits: hits.clone() });
        hits
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }

    pub fn take(&self, op: Op, key: &str) -> Option<FaultKind> {
        for armed in self.0.lock().iter_mut() {
            if armed.fault.times == 0 || !armed.fault.calls.matches(op, key) {
                continue;
            }
            if armed.fault.skip > 0 {
                armed.fault.skip -= 1;
                continue;
            }
            armed.fault.times -= 1;
            armed.hits.0.fetch_add(1, Ordering::SeqCst);
            return Some(armed.fault.kind.clone());
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns() {
        let m = |p: &str, k: &str| Calls::new(None, p).matches(Op::Get, k);
        assert!(m("*", "") && m("*", "a/b"));
        assert!(m("log/*", "log/1") && m("log/*", "log/") && !m("log/*", "lo"));
        assert!(m("*.json", "a.json") && !m("*.json", "a.jso"));
        assert!(m("a*a", "aa") && m("a*a", "aba") && !m("a*a", "a"));
        assert!(m("a", "a") && !m("a", "aa") && !m("a", "b"));
        assert!(!Calls::new(Op::Put, "*").matches(Op::Get, "x"));
    }

    #[test]
    fn a_fault_can_hit_only_the_nth_call() {
        let faults = Faults::default();
        let handle = faults.add(Fault::new(Calls::all(), FaultKind::CloseAfter).skip(2).once());
        let taken: Vec<bool> = (0..5).map(|_| faults.take(Op::Put, "k").is_some()).collect();
        assert_eq!(taken, [false, false, true, false, false]);
        assert_eq!(handle.hits(), 1);
    }
}

//! The requests that nodes make of each other on their own behalf. They travel like forwarded client requests.

/// A peer request. A node whose release lacks the request refuses it like any unknown method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerCall {
    /// The response is empty if the peer can use the etcd of a migration, and otherwise says why not.
    CheckEtcd,
    Clock,
    /// The response is empty if the peer can open a new connection to the caller, and otherwise says why not.
    DialBack,
    Digest,
    Health,
    LastChunk,
    Latency,
    /// The body is a key ID as text. The response is empty once the peer has that key and has read the manifest again,
    /// and otherwise says why not.
    LoadKey,
    PrimaryView,
    RefreshMembership,
    SnapshotPage,
    TokenKeys,
}

impl PeerCall {
    const ALL: [Self; 12] = [
        Self::CheckEtcd,
        Self::Clock,
        Self::DialBack,
        Self::Digest,
        Self::Health,
        Self::LastChunk,
        Self::Latency,
        Self::LoadKey,
        Self::PrimaryView,
        Self::RefreshMembership,
        Self::SnapshotPage,
        Self::TokenKeys,
    ];

    /// The method's name on the wire.
    pub(crate) const fn path(self) -> &'static str {
        match self {
            Self::CheckEtcd => "/netsy.peer.Migration/CheckEtcd",
            Self::Clock => "/netsy.peer.Clock/Now",
            Self::DialBack => "/netsy.peer.Status/DialBack",
            Self::Digest => "/netsy.peer.Integrity/Digest",
            Self::Health => "/netsy.peer.Status/Health",
            Self::LastChunk => "/netsy.peer.Transfer/LastChunk",
            Self::Latency => "/netsy.peer.Status/Latency",
            Self::LoadKey => "/netsy.peer.Encryption/LoadKey",
            Self::PrimaryView => "/netsy.peer.Status/PrimaryView",
            Self::RefreshMembership => "/netsy.peer.Membership/Refresh",
            Self::SnapshotPage => "/netsy.peer.Snapshot/Read",
            Self::TokenKeys => "/netsy.peer.Auth/TokenKeys",
        }
    }

    /// `None` for a client's request.
    pub(crate) fn of_path(path: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|call| call.path() == path)
    }
}

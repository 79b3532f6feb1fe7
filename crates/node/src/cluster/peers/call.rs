//! The requests that nodes make of each other on their own behalf. They travel like forwarded client requests.

/// A peer request. A node whose release lacks the request refuses it like any unknown method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerCall {
    /// The body has the caller's announcements of moves, as JSON.
    AnnounceMoves,
    /// The response is empty if the peer can use the etcd of a migration, and otherwise says why not.
    CheckEtcd,
    Clock,
    /// The response is empty if the peer can open a new connection to the caller, and otherwise says why not.
    DialBack,
    Digest,
    /// A body that is not empty requests a rehearsal that includes the bucket.
    Health,
    LastChunk,
    Latency,
    /// The body is a key ID as text. The response is empty once the peer has that key and has read the manifest again,
    /// and otherwise says why not.
    LoadKey,
    PrimaryView,
    /// To the Primary. The body is the destination whose claim the caller has reached, as JSON. The response is empty once
    /// the move is complete, and otherwise says why not.
    ReachedClaim,
    RefreshMembership,
    SnapshotPage,
    TokenKeys,
}

impl PeerCall {
    const ALL: [Self; 14] = [
        Self::AnnounceMoves,
        Self::CheckEtcd,
        Self::Clock,
        Self::DialBack,
        Self::Digest,
        Self::Health,
        Self::LastChunk,
        Self::Latency,
        Self::LoadKey,
        Self::PrimaryView,
        Self::ReachedClaim,
        Self::RefreshMembership,
        Self::SnapshotPage,
        Self::TokenKeys,
    ];

    /// The method's name on the wire.
    pub(crate) const fn path(self) -> &'static str {
        match self {
            Self::AnnounceMoves => "/netsy.peer.Move/Announce",
            Self::CheckEtcd => "/netsy.peer.Migration/CheckEtcd",
            Self::Clock => "/netsy.peer.Clock/Now",
            Self::DialBack => "/netsy.peer.Status/DialBack",
            Self::Digest => "/netsy.peer.Integrity/Digest",
            Self::Health => "/netsy.peer.Status/Health",
            Self::LastChunk => "/netsy.peer.Transfer/LastChunk",
            Self::Latency => "/netsy.peer.Status/Latency",
            Self::LoadKey => "/netsy.peer.Encryption/LoadKey",
            Self::PrimaryView => "/netsy.peer.Status/PrimaryView",
            Self::ReachedClaim => "/netsy.peer.Move/ReachedClaim",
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

//! Response headers, with the fields that etcd sets for each kind of response.

use crate::Service;
use netsy_api::etcdserverpb::ResponseHeader;
use netsy_api::ids::{Revision, Term};

impl Service {
    /// A header with this revision and term.
    pub(crate) fn header_at(&self, revision: Revision, term: Term) -> ResponseHeader {
        let identity = self.node.identity();
        ResponseHeader {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id(),
            revision: revision.0,
            raft_term: term.0,
        }
    }

    /// A header with the store's current revision.
    pub(crate) fn header(&self) -> ResponseHeader {
        self.header_at(self.node.revision(), self.node.term())
    }

    /// The header of membership responses, which has no revision.
    pub(crate) fn header_without_revision(&self) -> ResponseHeader {
        self.header_at(Revision(0), self.node.term())
    }
}

/// The header of an operation inside a transaction: the revision only.
pub(crate) fn inner_header(revision: Revision) -> ResponseHeader {
    ResponseHeader { revision: revision.0, ..ResponseHeader::default() }
}

//! Lets the replica that forwards a lease renewal confirm the Primary's term, which saves the Primary a round (R9).
//!
//! The replica appends the term to the request, and uses the response only if it still confirms that term. A release that
//! does not know the field ignores it, and confirms by a round.

use bytes::Bytes;
use netsy_api::ids::Term;
use prost::Message;

#[derive(Message)]
struct Confirms {
    /// Always written, so that it overrides a field with this number from the client.
    #[prost(uint64, optional, tag = "9700")]
    term: Option<u64>,
}

/// Appends `term` to an encoded request.
pub(super) fn offer(request: &[u8], term: Option<Term>) -> Bytes {
    [request, &Confirms { term: Some(term.unwrap_or_default().0) }.encode_to_vec()].concat().into()
}

/// The term that [`offer`] appended.
pub(super) fn offered(request: &[u8]) -> Option<Term> {
    Confirms::decode(request).ok()?.term.filter(|term| *term > 0).map(Term)
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::etcdserverpb::LeaseKeepAliveRequest;

    #[test]
    fn only_the_forwarding_nodes_term_counts_and_the_request_is_unchanged() {
        let request = LeaseKeepAliveRequest { id: 7 };
        assert_eq!(offered(&request.encode_to_vec()), None);
        let from_client = offer(&request.encode_to_vec(), Some(Term(9)));
        for term in [None, Some(Term(5))] {
            let forwarded = offer(&from_client, term);
            assert_eq!((offered(&forwarded), LeaseKeepAliveRequest::decode(forwarded)), (term, Ok(request)));
        }
    }
}

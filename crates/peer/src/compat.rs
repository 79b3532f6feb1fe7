//! Released items that others have superseded.

use crate::peers::{Peer, Peers};
use crate::replicate::FrameSender;
use netsy_net::tls::Expiry;
use prost::Message;

impl Peers {
    /// The former name of [`certificate_expiry`](Self::certificate_expiry).
    #[deprecated(note = "renamed to `certificate_expiry`")]
    pub fn certificates_end(&self) -> Option<Expiry> {
        self.certificate_expiry()
    }
}

impl Peer {
    /// The former name of [`can_request`](Self::can_request).
    #[deprecated(note = "renamed to `can_request`")]
    pub fn can_ask(&self) -> bool {
        self.can_request()
    }
}

impl<Out: Message> FrameSender<Out> {
    /// The former name of [`wait_for_space`](Self::wait_for_space).
    #[deprecated(note = "renamed to `wait_for_space`")]
    pub async fn room(&self) {
        self.wait_for_space().await;
    }
}

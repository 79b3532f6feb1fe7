//! TCP and unix sockets behind one set of types, shared by the peer and client listeners.

mod address;
mod listener;
mod stream;
mod url;

pub use address::{Accepts, Address, ListenAddress, is_dual_stack};
pub use listener::{Connection, ListenError, Listener, Listeners};
pub use stream::{Socket, Stream};
pub use url::{InvalidUrl, Target, Url};

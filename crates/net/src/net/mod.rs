//! TCP and unix sockets behind one set of types, shared by the peer and client listeners.

mod listener;
mod stream;
mod url;

pub use listener::{Address, Connection, Listener, Listeners};
pub use stream::{Socket, Stream};
pub use url::{InvalidUrl, Target, Url};

//! Wire and storage types: the etcd v3 API, netsy's file and peer messages, log entries and shared identifiers.
//!
//! The crate has no behaviour beyond validation and conversion between these types.
//!
//! Start reading at [`log::Entry`].

pub mod destination;
pub mod fields;
pub mod hash;
pub mod ids;
pub mod key_value;
pub mod log;
pub mod log_wire;
mod migration;
pub mod plan;
pub mod printable;
pub mod process;
pub mod revision_bump;
mod statistics;
pub mod writer;

/// `scripts/generate` writes these from `proto/`. The wire contract fixes the names.
#[allow(clippy::all, missing_docs)]
mod generated {
    pub mod mvccpb {
        include!("../generated/mvccpb.rs");
    }
    pub mod etcdserverpb {
        include!("../generated/etcdserverpb.rs");
    }
    pub mod authpb {
        include!("../generated/authpb.rs");
    }
    pub mod v3lockpb {
        include!("../generated/v3lockpb.rs");
    }
    pub mod v3electionpb {
        include!("../generated/v3electionpb.rs");
    }
    pub mod grpc {
        pub mod health {
            pub mod v1 {
                include!("../generated/grpc.health.v1.rs");
            }
        }
    }
    pub mod netsy {
        pub mod file {
            include!("../generated/netsy.file.rs");
        }
        pub mod legacy {
            include!("../generated/netsy.legacy.rs");
        }
        pub mod engine {
            include!("../generated/netsy.engine.rs");
        }
        pub mod operator {
            include!("../generated/netsy.operator.rs");
        }
        pub mod plan {
            include!("../generated/netsy.plan.rs");
        }
        pub mod record {
            include!("../generated/netsy.record.rs");
        }
        pub mod peer {
            include!("../generated/netsy.peer.rs");
        }
    }
}

/// The etcd API's `.proto` files as an encoded `FileDescriptorSet`.
pub const ETCD_DESCRIPTORS: &[u8] = include_bytes!("../generated/etcd.descriptors");

/// The values of [system records](log::Record).
pub use generated::netsy::record;
pub use generated::{authpb, v3electionpb, v3lockpb};

pub use generated::etcdserverpb;
pub use generated::grpc::health::v1 as health;
pub use generated::mvccpb;
/// The protocol engine's messages between nodes.
pub use generated::netsy::engine;
/// The messages in netsy's own files (schema 2). See `docs/internals/file-format.md`.
pub use generated::netsy::file;
/// The messages in Netsy 1.0's files (schema 0), which are only read.
pub use generated::netsy::legacy;
/// The operator API.
pub use generated::netsy::operator;
/// The peer transport, which carries engine messages, the replicated log and forwarded requests.
pub use generated::netsy::peer;

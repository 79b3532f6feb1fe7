//! Wire and storage types: the etcd v3 API, netsy's file and peer messages, log entries and shared identifiers.
//!
//! The crate has no behaviour beyond validation and conversion between these types.
//!
//! Start reading at [`log::Entry`].

pub mod destination;
pub mod ids;
pub mod log;
pub mod log_wire;
mod migration;
pub mod plan;
pub mod printable;
pub mod revision_bump;
mod statistics;
pub mod writer;

/// Generated from `proto/`. The wire contract fixes the names.
#[allow(clippy::all, missing_docs)]
mod generated {
    pub mod mvccpb {
        tonic::include_proto!("mvccpb");
    }
    pub mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    pub mod authpb {
        tonic::include_proto!("authpb");
    }
    pub mod v3lockpb {
        tonic::include_proto!("v3lockpb");
    }
    pub mod v3electionpb {
        tonic::include_proto!("v3electionpb");
    }
    pub mod grpc {
        pub mod health {
            pub mod v1 {
                tonic::include_proto!("grpc.health.v1");
            }
        }
    }
    pub mod netsy {
        pub mod file {
            tonic::include_proto!("netsy.file");
        }
        pub mod legacy {
            tonic::include_proto!("netsy.legacy");
        }
        pub mod engine {
            tonic::include_proto!("netsy.engine");
        }
        pub mod moving {
            tonic::include_proto!("netsy.moving");
        }
        pub mod operator {
            tonic::include_proto!("netsy.operator");
        }
        pub mod plan {
            tonic::include_proto!("netsy.plan");
        }
        pub mod record {
            tonic::include_proto!("netsy.record");
        }
        pub mod peer {
            tonic::include_proto!("netsy.peer");
        }
    }
}

/// The etcd API's `.proto` files as an encoded `FileDescriptorSet`.
pub const ETCD_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd.descriptors"));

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

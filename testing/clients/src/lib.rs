//! gRPC clients of etcd's and netsy's services, for tests. `scripts/generate` writes them.

#![allow(clippy::all)]

include!("../generated/etcdserverpb.rs");
include!("../generated/grpc.health.v1.rs");
include!("../generated/netsy.operator.rs");
include!("../generated/v3electionpb.rs");
include!("../generated/v3lockpb.rs");

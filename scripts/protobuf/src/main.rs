//! Generates Rust from `crates/api/proto`: the messages for `netsy-api`, and the gRPC clients that tests use.
//!
//! Takes the directory to write into. `scripts/generate` runs it.

use anyhow::{Context, Result};
use prost::Message;
use std::fs;
use std::path::{Path, PathBuf};

const PROTO: &str = "crates/api/proto";
const ETCD: [&str; 3] = ["etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto"];
/// With [`ETCD`], the files whose services tests call.
const OTHER_SERVICES: [&str; 2] = ["grpc/health.proto", "netsy/operator.proto"];
const OTHER_MESSAGES: [&str; 6] = [
    "netsy/file.proto",
    "netsy/legacy.proto",
    "netsy/peer.proto",
    "netsy/engine.proto",
    "netsy/plan.proto",
    "netsy/record.proto",
];

fn main() -> Result<()> {
    let root = PathBuf::from(std::env::args_os().nth(1).context("name the directory to write into")?);
    messages(&root.join("crates/api/generated"))?;
    clients(&root.join("testing/clients/generated"))
}

fn messages(out: &Path) -> Result<()> {
    fs::create_dir_all(out)?;

    let mut descriptors = protox::compile(ETCD, [PROTO])?;
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    fs::write(out.join("etcd.descriptors"), descriptors.encode_to_vec())?;

    let files = protox::compile(ETCD.iter().chain(&OTHER_SERVICES).chain(&OTHER_MESSAGES), [PROTO])?;
    Ok(prost_build::Config::new().bytes(["."]).out_dir(out).compile_fds(files)?)
}

fn clients(out: &Path) -> Result<()> {
    fs::create_dir_all(out)?;

    let files = protox::compile(ETCD.iter().chain(&OTHER_SERVICES), [PROTO])?;
    let mut config = prost_build::Config::new();
    for package in ["authpb", "etcdserverpb", "mvccpb", "v3electionpb", "v3lockpb"] {
        config.extern_path(format!(".{package}"), format!("::netsy_api::{package}"));
    }
    config.extern_path(".grpc.health.v1", "::netsy_api::health");
    config.extern_path(".netsy.operator", "::netsy_api::operator");
    config.extern_path(".netsy.record", "::netsy_api::record");

    let services = tonic_prost_build::configure().build_server(false).service_generator();
    Ok(config.service_generator(services).out_dir(out).compile_fds(files)?)
}

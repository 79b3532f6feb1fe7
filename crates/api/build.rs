//! Generates Rust from the `.proto` files. `protox` compiles them, so a build needs no `protoc`.

use prost::Message;
use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let etcd = ["etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto"];
    let others = [
        "grpc/health.proto",
        "netsy/file.proto",
        "netsy/legacy.proto",
        "netsy/peer.proto",
        "netsy/engine.proto",
        "netsy/moving.proto",
        "netsy/operator.proto",
        "netsy/plan.proto",
        "netsy/record.proto",
    ];
    let mut descriptors = protox::compile(etcd, ["proto"])?;
    descriptors.file.iter_mut().for_each(|file| file.source_code_info = None);
    std::fs::write(PathBuf::from(std::env::var("OUT_DIR")?).join("etcd.descriptors"), descriptors.encode_to_vec())?;

    let services = tonic_prost_build::configure().service_generator();
    let files = protox::compile(etcd.iter().chain(&others), ["proto"])?;
    prost_build::Config::new().bytes(["."]).service_generator(services).compile_fds(files)?;
    Ok(())
}

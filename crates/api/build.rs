//! Generates Rust from the `.proto` files. `protox` compiles them, so a build needs no `protoc`.

use prost::Message;
use prost_build::{Service, ServiceGenerator};
use std::path::PathBuf;

/// Gives default bodies to the methods of traits that have gained some, so that older implementations keep compiling.
struct Services {
    with_defaults: Box<dyn ServiceGenerator>,
    others: Box<dyn ServiceGenerator>,
}

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, code: &mut String) {
        let has_grown = matches!(service.name.as_str(), "Auth" | "Operator");
        let generator = if has_grown { &mut self.with_defaults } else { &mut self.others };
        generator.generate(service, code);
    }
}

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

    let services = Services {
        with_defaults: tonic_prost_build::configure().generate_default_stubs(true).service_generator(),
        others: tonic_prost_build::configure().service_generator(),
    };
    let files = protox::compile(etcd.iter().chain(&others), ["proto"])?;
    prost_build::Config::new().bytes(["."]).service_generator(Box::new(services)).compile_fds(files)?;
    Ok(())
}

//! `scripts/release-archive`, and the binary that it packs.

use netsy_e2e::{Kind, Options, Server, netsy_only};
use std::path::Path;
use std::process::Command;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/release-archive");

fn release_archive(output: &Path) -> Command {
    let mut command = Command::new(SCRIPT);
    command.arg(output).env_remove("NETSY_BIN").env_remove("NETSY_PROFILE").env_remove("NETSY_ARCH");
    command
}

/// Returns what the command printed, which must include no warning.
fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[tokio::test]
async fn the_unpacked_binary_serves_outside_the_checkout() {
    netsy_only!();
    let (packed, unpacked) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let archive = succeed(release_archive(packed.path()).env("NETSY_BIN", Kind::Netsy.binary()));
    succeed(Command::new("sha256sum").args(["--check", &format!("{archive}.sha256")]).current_dir(packed.path()));
    // The archive is dated by the last commit, which tar reports if that is ahead of this machine's clock.
    let extract = ["--extract", "--touch", "--strip-components=1", "--file", &archive];
    succeed(Command::new("tar").args(extract).current_dir(unpacked.path()));
    for file in ["etcd", "README.md", "docs/getting-started.md", "completions/netsy.bash"] {
        assert!(unpacked.path().join(file).is_file(), "the archive lacks {file}");
    }

    // The default template runs `netsy dev`, in a temporary directory.
    let options = Options { binary: Some(unpacked.path().join("netsy")), ..Options::default() };
    let mut server = Server::start_with(options).await;
    let client = server.client().await;
    client.put("hello", "world").await;
    assert_eq!(client.get("hello").await.unwrap().value, b"world"[..]);
    server.stop().await;
}

#[test]
fn the_binary_is_taken_from_where_cargo_reports_it() {
    netsy_only!();
    // An exported bash function stands in for cargo. The file that it reports does not exist, so the error names it.
    let cargo = r#"() { printf '%s\n' '{"executable":null}' '{"executable":"/no \"such\"/triple/netsy"}' '{}'; }"#;
    let packed = tempfile::tempdir().unwrap();
    let output =
        release_archive(packed.path()).env("NETSY_ARCH", "native").env("BASH_FUNC_cargo%%", cargo).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(r#"/no "such"/triple/netsy is not"#), "{error}");
}

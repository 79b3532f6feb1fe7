//! A node and its commands under a real memory limit, at which the kernel kills them.

use netsy_e2e::ops::{op, prefix, put, txn};
use netsy_e2e::random::Random;
use netsy_e2e::{Kind, Options, Server, netsy_only};
use std::path::{Path, PathBuf};
use std::process::Command;
use tonic::Code;

const LIMIT_BYTES: u64 = 256 << 20;
const VALUES: usize = 1600;
const VALUE_BYTES: usize = 100_000;

/// A child of this process's memory cgroup, removed on drop.
struct Cgroup(PathBuf);

impl Cgroup {
    /// `None` unless this process may create one that has a limit.
    fn create() -> Option<Self> {
        std::fs::read_to_string("/proc/self/cgroup").ok()?.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
            let limit_file = match controllers {
                "" => "memory.max",
                "memory" => "memory.limit_in_bytes",
                _ => return None,
            };
            let parent = Path::new("/sys/fs/cgroup").join(controllers).join(group);
            if !parent.join(limit_file).exists() {
                return None;
            }

            let directory = parent.join(format!("netsy-test-{}", std::process::id()));
            std::fs::create_dir(&directory).ok()?;
            let cgroup = Self(directory);
            std::fs::write(cgroup.0.join(limit_file), LIMIT_BYTES.to_string()).ok()?;
            Some(cgroup)
        })
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// Files in memory would count against the limit.
fn is_on_disk(directory: &Path) -> bool {
    let output = Command::new("stat").args(["-f", "-c", "%T"]).arg(directory).output().expect("stat runs");
    output.stdout.trim_ascii() != b"tmpfs"
}

/// It cannot be compressed.
fn value(number: usize) -> Vec<u8> {
    let mut random = Random::new(number as u64);
    let mut value = vec![0; VALUE_BYTES];
    for word in value.as_chunks_mut::<8>().0 {
        *word = random.number().to_le_bytes();
    }
    value
}

fn key(number: usize) -> String {
    format!("k/{number:04}")
}

#[tokio::test]
async fn unpaged_lists_and_a_restore_of_160_mb_fit_in_256_mib() {
    netsy_only!();
    let directory = tempfile::tempdir().expect("a directory");
    let Some(cgroup) = Cgroup::create().filter(|_| is_on_disk(directory.path())) else {
        println!("not tested: it needs a memory cgroup of its own, and a temporary directory on a disk");
        return;
    };
    let script = directory.path().join("limited").display().to_string();
    let enter = format!("echo $$ >'{}/cgroup.procs' && exec \"$NETSY\" \"$@\"", cgroup.0.display());
    std::fs::write(&script, enter).expect("written");
    let args = format!(
        "{script}\nserver\n--config={{config}}\n--node-id=n1\n--data-dir={{data}}/node\n--bind-client={{client}}\n\
         --bind-peer={{peer}}\n--bind-health={{health}}\n--insecure-loopback-only"
    );
    let config = r#"{ "cluster_id": "e2e", "storage": { "provider": "file", "path": "{data}/store" } }"#;
    let mut server = Server::start_with(Options {
        binary: Some("sh".into()),
        template: Some((args.leak(), config.into())),
        env: vec![("NETSY".into(), Kind::Netsy.binary().display().to_string())],
        ..Options::default()
    })
    .await;

    let client = server.client().await;
    let values: Vec<Vec<u8>> = (0..VALUES).map(value).collect();
    for first in (0..VALUES).step_by(10) {
        let puts = (first..first + 10).map(|number| op(put(key(number), values[number].clone())));
        client.txn(txn(vec![], puts.collect(), vec![])).await.expect("a write");
    }

    let list = async || {
        let listed = server.client().await.range(prefix("k/")).await.expect("a list");
        assert_eq!(listed.count as usize, VALUES);
        assert!(listed.kvs.iter().map(|kv| &kv.value[..]).eq(values.iter().map(Vec::as_slice)));
    };
    tokio::join!(list(), list(), list());

    let refused = client.txn(txn(vec![], vec![op(prefix("k/"))], vec![])).await.map(drop).expect_err("too large");
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(refused.message().contains("48 MiB that this node's memory limit allows"), "{refused}");
    server.stop().await;

    let from = server.data_dir().join("store").display().to_string();
    let to = format!("file://{}/restored", directory.path().display());
    server.command(&[&script, "restore", "--from", &from, "--to", &to]).expect("the restore fits");
}

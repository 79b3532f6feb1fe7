//! An archive: the bucket, the data directories, the backup and the key file of one cluster of one release.

use super::state::{State, members};
use netsy_e2e::Kind;
use netsy_e2e::nodes::Nodes;
use netsy_harness::{CommandLine, Spec};
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The released commits, oldest first.
pub const RELEASES: &str = include_str!("../../../../scripts/releases");

pub const KEY_FILE: &str = "key";
/// What the release served when it last had uploaded everything. The backup has that state too.
pub const UPLOADED_STATE: &str = "uploaded.json";
/// What the release served last.
pub const LAST_STATE: &str = "last.json";
pub const MEMBERS: &str = "members.json";

/// The positions in [`RELEASES`] from which a release has these features.
const AUTH_BACKUP_AND_ETCD_MODE: usize = 1;
const ENCRYPTION_AND_VOTERS: usize = 2;

/// How a cluster of three nodes ran and ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    /// Elections through the bucket, authentication, and a graceful stop.
    Stopped,
    /// Elections by the voters, encryption, and SIGKILL with writes that are only on the disks.
    Killed,
    /// etcd's flags, and a graceful stop.
    EtcdMode,
}

#[derive(Debug)]
pub struct Archive {
    pub release: &'static str,
    pub setup: Setup,
    position: usize,
}

impl Archive {
    pub fn of(release: &str, setup: Setup) -> Self {
        let found = RELEASES.lines().enumerate().find(|(_, listed)| *listed == release);
        let (position, release) = found.unwrap_or_else(|| panic!("{release} is not in scripts/releases"));
        Self { release, setup, position }
    }

    /// Those that the release can record.
    pub fn all_of(release: &str) -> Vec<Self> {
        let mut all = Vec::from([Setup::Stopped, Setup::Killed, Setup::EtcdMode].map(|setup| Self::of(release, setup)));
        all.retain(|archive| archive.setup != Setup::EtcdMode || archive.position >= AUTH_BACKUP_AND_ETCD_MODE);
        all
    }

    pub fn path(&self) -> PathBuf {
        let name = format!("{}-{:?}.tar.gz", self.release, self.setup).to_lowercase();
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/fixtures").join(name)
    }

    pub fn has_users(&self) -> bool {
        self.position >= AUTH_BACKUP_AND_ETCD_MODE
    }

    /// Whether it has the directory `backup`, and in `restored` a restore of that backup which no node has started on.
    pub fn has_backup(&self) -> bool {
        self.position >= AUTH_BACKUP_AND_ETCD_MODE && self.setup != Setup::EtcdMode
    }

    pub fn is_encrypted(&self) -> bool {
        self.position >= ENCRYPTION_AND_VOTERS && self.setup == Setup::Killed
    }

    /// The archive's nodes, with empty directories.
    pub fn nodes(&self, binary: &Path) -> Nodes {
        let mut spec = Spec::new(Kind::Netsy, binary, 3);
        spec.config = json!({
            "cluster_id": "archive",
            "elector": { "leader_timeout": "2s" },
            "snapshot": { "threshold_records": 20 },
            "replication": { "chunk_buffer": { "threshold_age": "60s" } },
        });
        if self.position >= ENCRYPTION_AND_VOTERS {
            let elections = if self.setup == Setup::Killed { "voters" } else { "bucket" };
            spec.config["replication"]["elections"] = elections.into();
        }
        if self.setup == Setup::EtcdMode {
            spec.command_line = CommandLine::Etcd;
        }

        // Starting nodes probe the stored addresses, so each archive has a loopback address that no other test uses.
        let host = [127, 93, self.position as u8, self.setup as u8 + 1];
        spec.peer_addresses = (1..=3).map(|number| SocketAddr::from((host, 2380 + number))).collect();

        let mut nodes = Nodes::of(&spec);
        if self.is_encrypted() {
            let keys = format!("file:{}", nodes.directory().join(KEY_FILE).display());
            for number in 1..=3 {
                nodes.node(number).options_mut().env.push(("NETSY_ENCRYPTION_KEYS".into(), keys.clone()));
            }
        }
        nodes
    }

    /// Nodes of the current build on the archive's files. They are not started yet.
    pub fn unpack(&self) -> Nodes {
        let nodes = self.nodes(&Kind::Netsy.binary());
        tar(Command::new("tar").arg("-xzf").arg(self.path()).current_dir(nodes.directory()));
        nodes
    }

    /// Restores the archive's backup into the directory `bucket`.
    pub fn restore(&self, nodes: &Nodes, bucket: &Path) {
        let config = nodes.directory().join("restore.json");
        let settings = json!({ "cluster_id": "archive", "storage": { "provider": "file", "path": bucket } });
        std::fs::write(&config, settings.to_string()).expect("write");

        let backup = format!("--from=file://{}", nodes.directory().join("backup").display());
        nodes.run_netsy(&["restore", &backup, &format!("--config={}", config.display())]).expect("a restore");
    }

    pub fn uploaded_state(&self, nodes: &Nodes) -> State {
        read(nodes, UPLOADED_STATE)
    }

    pub fn last_state(&self, nodes: &Nodes) -> State {
        read(nodes, LAST_STATE)
    }

    /// Waits until the cluster lists the members that the release listed, under the same IDs.
    pub async fn assert_members(&self, nodes: &mut Nodes) {
        let expected: Vec<String> = read(nodes, MEMBERS);
        assert_eq!(members(nodes.node(1)).await, expected);
    }
}

fn read<T: serde::de::DeserializeOwned>(nodes: &Nodes, name: &str) -> T {
    serde_json::from_slice(&std::fs::read(nodes.directory().join(name)).expect("read")).expect("JSON")
}

pub fn tar(command: &mut Command) {
    let status = command.status().expect("run tar");
    assert!(status.success(), "{command:?}: {status}");
}

/// The release's binary, from the list in `NETSY_RELEASED_BIN`.
pub fn released_binary(release: &str) -> PathBuf {
    let binaries = std::env::var("NETSY_RELEASED_BIN").unwrap_or_default();
    let binary = binaries.split(':').find(|path| path.ends_with(release));
    binary
        .unwrap_or_else(|| panic!("set NETSY_RELEASED_BIN to the output of `scripts/build-released {release}`"))
        .into()
}

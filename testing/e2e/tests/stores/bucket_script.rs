//! `scripts/test-bucket`, which users run on buckets that also hold other data.

use std::process::Command;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/test-bucket");

/// The script without the developer's credentials and endpoints.
fn script() -> Command {
    let mut command = Command::new(SCRIPT);
    command.env_clear();
    command.envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "NETSY_TOOLS"));
    command
}

#[test]
fn bad_arguments_are_refused_with_a_remedy() {
    let directory = tempfile::tempdir().unwrap();
    let existing = format!("file://{}", directory.path().display());
    let missing = format!("{existing}/missing");
    let cases: [(&[&str], &str); 7] = [
        (&[], "Usage:"),
        (&["bucket"], "'bucket' is not a bucket's URL: write s3://"),
        (&["s3://"], "is not a bucket's URL"),
        (&["ftp://bucket"], "unknown scheme"),
        (&["s3://user:hunter2@bucket"], "set credentials in the provider's variables"),
        (&[&missing], "does not exist: create it"),
        (&["--delete", &existing], "is not the prefix of a run"),
    ];

    for (arguments, expected) in cases {
        // Without a harness, an argument that is wrongly accepted still reaches no store.
        let output = script().env("NETSY_HARNESS_BIN", "/nonexistent").args(arguments).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {error}");
        assert!(error.contains(expected), "{arguments:?}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

/// These need etcdctl and jq.
mod suite_stores {
    use super::script;
    use crate::stores::setup::environment;
    use netsy_e2e::server::find_binary;
    use netsy_e2e::{Kind, eventually};
    use netsy_fakestore::{BUCKET, Calls, Dialect, FakeStore, Fault, FaultKind, Op};
    use netsy_harness::Process;
    use std::time::Duration;
    use tempfile::TempDir;

    const RUN_TIMEOUT: Duration = Duration::from_secs(400);
    /// Differs from the key that the harness gives its nodes by default.
    const USERS_KEY_ID: &str = "users-own-key";
    const FOREIGN_KEYS: [&str; 5] = [
        "cluster.json",
        "team",
        "team-two/cluster.json",
        "team/cluster.json",
        "team/netsy-test-00000000-0000-0000-0000-000000000000/cluster/cluster.json",
    ];

    /// The script on a bucket with foreign objects, each of which holds its own key.
    struct Run {
        process: Process,
        store: FakeStore,
        directory: TempDir,
        foreign_keys: Vec<String>,
    }

    impl Run {
        async fn prepare(dialect: Dialect) -> Self {
            let store = FakeStore::start(dialect).await.unwrap();
            let directory = tempfile::tempdir().unwrap();
            let process = Process::new("test-bucket", directory.path().join("output"));

            let mut run = Self { process, store, directory, foreign_keys: Vec::new() };
            for key in FOREIGN_KEYS {
                run.add_foreign_object(key.to_owned());
            }
            run
        }

        fn spawn(&mut self, arguments: &[&str]) {
            let harness = find_binary("NETSY_HARNESS_BIN", &["netsy-harness"], "run scripts/test-bucket --build");
            let mut command = script();
            command.args(arguments);
            command.env("NETSY_BIN", Kind::Netsy.binary());
            command.env("NETSY_HARNESS_BIN", harness);
            command.env("TMPDIR", self.directory.path());

            command.envs(environment());
            command.env("AWS_ACCESS_KEY_ID", USERS_KEY_ID);
            command.envs([("AWS_ALLOW_HTTP", "true"), ("AZURE_ALLOW_HTTP", "true")]);
            for variable in ["AWS_ENDPOINT_URL", "AZURE_STORAGE_ENDPOINT", "STORAGE_EMULATOR_HOST"] {
                command.env(variable, self.store.endpoint());
            }

            // A workflow passes a missing secret as an empty variable.
            command.env("AZURE_STORAGE_TOKEN", "");
            // An operator's shell may be set up for another cluster.
            command.env("NETSY_STORAGE_URL", format!("s3://{BUCKET}/team"));
            command.env("ETCDCTL_ENDPOINTS", self.store.endpoint());
            self.process.start(&mut command).unwrap();
        }

        fn add_foreign_object(&mut self, key: String) {
            self.store.put_object(&key, key.clone());
            self.foreign_keys.push(key);
            self.foreign_keys.sort();
        }

        /// The URL that the script prints first.
        async fn url(&self) -> String {
            eventually("the run's URL", || self.process.log_since_start().contains("testing under ")).await;
            let output = self.process.log_since_start();
            let url = output.lines().find_map(|line| line.strip_prefix("testing under "));
            url.unwrap().to_owned()
        }

        async fn assert_exits(&mut self, code: i32, text: &str) {
            let status = self.process.wait(RUN_TIMEOUT).await.unwrap();
            let output = self.process.log_since_start();
            assert_eq!(status.and_then(|status| status.code()), Some(code), "{output}");
            assert!(output.contains(text), "{output}");
        }

        fn assert_only_foreign_objects_remain(&self) {
            assert_eq!(self.store.keys(), self.foreign_keys);
            for key in &self.foreign_keys {
                assert_eq!(self.store.object(key).unwrap(), key.as_bytes());
            }
        }
    }

    async fn assert_passes(dialect: Dialect, url: &str) {
        let mut run = Run::prepare(dialect).await;
        run.spawn(&[url]);

        let run_url = run.url().await;
        let (_, prefix) = run_url.split_once(&format!("://{BUCKET}/")).unwrap();
        for suffix in ["", "-neighbour/cluster.json", "0/cluster.json"] {
            run.add_foreign_object(format!("{prefix}{suffix}"));
        }

        run.assert_exits(0, "10 passed, 0 failed").await;
        run.assert_only_foreign_objects_remain();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_run_on_gcs_deletes_only_its_own_objects() {
        assert_passes(Dialect::Gcs, &format!("gs://{BUCKET}")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_run_on_azure_deletes_only_its_own_objects() {
        assert_passes(Dialect::Azure, &format!("az://{BUCKET}/team/")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_run_that_fails_its_last_check_deletes_only_its_own_objects() {
        let mut run = Run::prepare(Dialect::S3).await;
        run.store.inject(Fault::new(Calls::new(Op::Put, "*/restored/cluster.json"), FaultKind::StatusBefore(403)));
        run.spawn(&[&format!("s3://{BUCKET}/team")]);

        run.assert_exits(1, "FAIL three new members start").await;
        run.assert_only_foreign_objects_remain();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_interrupted_run_deletes_only_its_own_objects() {
        let mut run = Run::prepare(Dialect::S3).await;
        // No member can become ready, so the run cannot finish before the signal.
        let stall = FaultKind::StallBefore(RUN_TIMEOUT);
        let election = run.store.inject(Fault::new(Calls::new(Op::Put, "*/elector.json"), stall));
        run.spawn(&[&format!("s3://{BUCKET}/team")]);

        eventually("the members' first election", || election.hits() > 0).await;
        assert_ne!(run.store.keys(), run.foreign_keys);
        assert!(run.store.last_authorization().contains(USERS_KEY_ID));

        // Not SIGINT, which the script cannot trap if this test was started in the background.
        run.process.terminate().unwrap();
        run.assert_exits(130, "the run was interrupted").await;
        run.assert_only_foreign_objects_remain();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_refused_deletion_is_reported_and_can_be_repeated() {
        let mut run = Run::prepare(Dialect::S3).await;
        run.store.inject(Fault::new(Calls::new(Op::Delete, "*"), FaultKind::StatusBefore(403)));
        run.spawn(&[&format!("s3://{BUCKET}/team")]);
        let url = run.url().await;
        run.assert_exits(1, &format!("scripts/test-bucket --delete '{url}'")).await;
        assert_ne!(run.store.keys(), run.foreign_keys);

        run.store.clear_faults();
        run.spawn(&["--delete", &url]);
        run.assert_exits(0, "").await;
        run.assert_only_foreign_objects_remain();
    }
}

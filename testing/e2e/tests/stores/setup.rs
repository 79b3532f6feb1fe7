//! Starts netsy on a remote object store.

use netsy_e2e::{Options, Server, http};
use netsy_fakestore::real::{KEY_ID, SECRET};
use netsy_fakestore::{BUCKET, Dialect, azure};

const ARGS: &str = "server\n--config={config}\n--node-id=n1\n--data-dir={data}/node\n--bind-client={client}\n\
                    --bind-health={peer}\n--bind-peer=127.0.0.1:0\n--insecure-loopback-only\n";

/// The cluster settings that tests vary.
#[derive(Clone, Copy)]
pub struct Setting {
    /// The `key_prefix` of all objects.
    pub prefix: &'static str,
    pub quorum: i32,
    pub snapshot_records: u32,
}

/// Static credentials, so that the binary never contacts a metadata service.
pub fn environment() -> Vec<(String, String)> {
    [
        ("AWS_ACCESS_KEY_ID", KEY_ID),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
        ("AWS_REGION", "us-east-1"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AZURE_STORAGE_ACCOUNT_NAME", azure::ACCOUNT),
        ("AZURE_STORAGE_ACCOUNT_KEY", azure::ACCOUNT_KEY),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
    .to_vec()
}

/// The value of one metric in `/metrics`.
pub async fn metric(server: &Server, name: &str) -> f64 {
    let response = http::get(server.address(), "/metrics").await.expect("the metrics");
    let line = response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("{name} is not in {response}")).trim().parse().expect("a number")
}

/// A server that is not started yet.
pub fn server(dialect: Dialect, endpoint: &str, setting: Setting) -> Server {
    let provider = match dialect {
        Dialect::S3 => "s3",
        Dialect::Gcs => "gcs",
        Dialect::Azure => "azure",
    };
    let Setting { prefix, quorum, snapshot_records } = setting;
    let config = format!(
        r#"{{
"cluster_id": "stores",
"storage": {{ "provider": "{provider}", "bucket_name": "{BUCKET}", "key_prefix": "{prefix}",
"endpoint": "{endpoint}", "allow_http": true, "encryption": "none", "timeout": "5s" }},
"replication": {{ "quorum": {quorum}, "read_lease": "1s" }},
"snapshot": {{ "threshold_records": {snapshot_records}, "retention": "1s" }},
}}"#
    );
    Server::new(Options { template: Some((ARGS, config)), env: environment(), ..Options::default() })
}

//! Wrapping keys in key services: real Vault, moto's KMS, and mocks of Cloud KMS and Key Vault.

use netsy_e2e::nodes::Nodes;
use netsy_e2e::{eventually, netsy_only, ports};
use netsy_fakestore::key_service::{ACCESS_TOKEN, CLIENT_ID, CREDENTIAL, MockKeyService, TENANT};
use netsy_fakestore::real::RealServer;
use netsy_harness::proxy::{Mode, Proxy};
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;

const KEYS: &str = "NETSY_ENCRYPTION_KEYS";
const WRONG_CREDENTIAL: &str = "wrong-credential";

/// A lone node, and a proxy in front of its key service.
struct Fixture {
    nodes: Nodes,
    proxy: Proxy,
    /// How many keys were written.
    written: usize,
    /// The output of the commands so far.
    printed: String,
}

impl Fixture {
    async fn new(service: SocketAddr) -> Self {
        let proxy = Proxy::start(([127, 0, 0, 1], 0).into(), service).await.unwrap();
        let mut this = Self { nodes: Nodes::new(1, ""), proxy, written: 0, printed: String::new() };
        // A request that ignores its endpoint variable ends at a closed port, and not in a cloud.
        let closed = format!("http://{}", ports::free_address());
        this.set(&[("HTTP_PROXY", &closed), ("HTTPS_PROXY", &closed), ("NO_PROXY", "127.0.0.1")]);
        let home = this.path("");
        this.set(&[("HOME", &home), ("NETSY_LOG", "trace")]);
        this
    }

    /// With a mock whose certificate the node trusts.
    async fn with_mock() -> (Self, MockKeyService) {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let mock = MockKeyService::start(issued.cert.der().to_vec(), issued.signing_key.serialize_der()).await.unwrap();
        let mut this = Self::new(mock.address()).await;
        let certificate = this.file("mock.crt", &issued.cert.pem());
        this.set(&[("SSL_CERT_FILE", &certificate)]);
        (this, mock)
    }

    /// Sets variables for the node's next start, and for commands. The last value of each applies.
    fn set(&mut self, variables: &[(&str, &str)]) {
        let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        self.nodes.node(1).options_mut().env.extend(variables);
    }

    fn path(&self, name: &str) -> String {
        self.nodes.directory().join(name).display().to_string()
    }

    fn file(&self, name: &str, content: &str) -> String {
        std::fs::write(self.path(name), content).unwrap();
        self.path(name)
    }

    fn run(&mut self, args: &[&str]) -> Result<String, String> {
        let result = self.nodes.run_netsy(args);
        self.printed += result.as_ref().unwrap_or_else(|error| error);
        result
    }

    fn run_on_bucket(&mut self, args: &[&str]) -> Result<String, String> {
        let bucket = self.nodes.store().display().to_string();
        self.run(&[args, &["--bucket", &bucket]].concat())
    }

    async fn write(&mut self) {
        self.nodes.node(1).client().await.put(self.written.to_string(), "value").await;
        self.written += 1;
    }

    async fn rotate_and_write(&mut self) {
        let endpoints = self.nodes.endpoints();
        self.run_on_bucket(&["keys", "rotate", "--endpoints", &endpoints]).unwrap();
        self.write().await;
    }

    async fn wipe(&mut self) {
        self.nodes.node(1).stop().await;
        self.nodes.node(1).wipe_local_database();
    }

    /// Starts the node unless it runs, and reads every key.
    async fn assert_serves(&mut self) {
        self.nodes.start().await;
        let client = self.nodes.node(1).client().await;
        for key in 0..self.written {
            assert_eq!(client.get(key.to_string()).await.expect("a written key").value, "value");
        }
    }

    /// Starts the node, which must log `reason` and retry.
    async fn assert_waits(&mut self, reason: &str) {
        self.nodes.spawn();
        let is_retry = |line: &&str| line.contains("start_waits") && line.contains(reason);
        eventually("two attempts to start", || {
            assert!(self.nodes.node(1).is_running(), "the node has exited");
            self.nodes.node(1).log_since_start().lines().filter(is_retry).count() >= 2
        })
        .await;
    }

    /// Starts the node, which must exit with an error that has all of `texts`.
    async fn assert_exits(&mut self, texts: &[&str]) {
        self.nodes.spawn();
        assert!(!self.nodes.node(1).wait_for_exit(Duration::from_secs(60)).await.expect("an exit").success());
        let is_error = |line: &str| !line.contains("start_waits") && texts.iter().all(|text| line.contains(text));
        assert!(self.nodes.node(1).log_since_start().lines().any(is_error), "no line has {texts:?}");
    }

    fn assert_reveals_none(&mut self, secrets: &[impl AsRef<str>]) {
        let all = self.nodes.node(1).whole_log() + &self.printed;
        assert!(all.contains(" TRACE "), "the log level is too low");
        for secret in secrets.iter().map(AsRef::as_ref).chain([WRONG_CREDENTIAL]) {
            assert_eq!(all.lines().find(|line| line.contains(secret)), None);
        }
    }

    /// The routine for every kind of service. The node may use the keys `{prefix}netsy` and `{prefix}other`, but not with
    /// the variable `rejected`. `rotate` gives the first a new version. Leaves the node stopped and wiped, with `rejected` set.
    async fn exercise(&mut self, prefix: &str, rejected: (&str, &str), rotate: impl Fn()) {
        let (key, other) = (format!("{prefix}netsy"), format!("{prefix}other"));
        self.set(&[(KEYS, &key)]);
        self.assert_serves().await;
        self.write().await;
        self.rotate_and_write().await;
        rotate();
        self.wipe().await;
        self.assert_serves().await;
        self.rotate_and_write().await;

        let (path, bucket) = (self.path("offline.key"), self.nodes.store().display().to_string());
        self.run(&["keys", "generate", &path]).unwrap();
        let both = format!("{key},file:{path}");
        self.set(&[(KEYS, &both)]);
        let rewrapped = self.run_on_bucket(&["keys", "rewrap"]).unwrap();
        assert_eq!(rewrapped.matches(&key).count(), 3, "{rewrapped}");

        self.proxy.set(Mode::Refuse);
        self.write().await;
        // The last stop needs a wrapping key that works.
        self.proxy.set(Mode::Pass);
        self.wipe().await;
        self.proxy.set(Mode::Refuse);
        self.set(&[(KEYS, &key)]);
        self.assert_waits(&key).await;
        self.set(&[(KEYS, &both)]);
        assert!(self.run(&["verify", &bucket]).unwrap().contains("is intact: cluster e2e, 4 keys"));
        self.proxy.set(Mode::Pass);
        self.assert_serves().await;

        self.wipe().await;
        self.proxy.set(Mode::Hang);
        self.assert_serves().await;
        self.proxy.set(Mode::Pass);

        // With its disk, it would start anyway while a token file may still be renewed.
        self.wipe().await;
        for (configured, variables) in [(&other, &[][..]), (&key, &[rejected])] {
            self.set(&[&[(KEYS, configured.as_str())], variables].concat());
            let texts: [&str; 2] =
                [&format!("needs the wrapping key {key}"), &format!("{configured}: the service responded with 4")];
            self.assert_exits(&texts).await;
            let error = self.run_on_bucket(&["history", "0"]).unwrap_err();
            assert!(texts.iter().all(|text| error.contains(text)), "{error}");
        }
    }
}

/// Returns the name of a key without its last part.
fn use_key_vault(test: &mut Fixture, mock: &MockKeyService) -> String {
    test.set(&[
        ("AZURE_AUTHORITY_HOST", &format!("https://{}/", mock.address())),
        ("AZURE_MSI_ENDPOINT", &format!("http://{}/metadata/identity/oauth2/token", mock.address())),
        ("AZURE_TENANT_ID", TENANT),
        ("AZURE_CLIENT_ID", CLIENT_ID),
    ]);
    let inherited = ["AZURE_CLIENT_SECRET", "AZURE_FEDERATED_TOKEN_FILE", "IDENTITY_ENDPOINT", "IDENTITY_HEADER"];
    test.set(&inherited.map(|name| (name, "")));
    format!("azurekv:https://{}/keys/", test.proxy.address())
}

#[tokio::test(flavor = "multi_thread")]
async fn mock_key_vault_with_a_client_secret_and_a_workload_identity() {
    netsy_only!();
    let (mut test, mock) = Fixture::with_mock().await;
    let prefix = use_key_vault(&mut test, &mock);
    test.set(&[("AZURE_CLIENT_SECRET", CREDENTIAL)]);
    test.exercise(&prefix, ("AZURE_CLIENT_SECRET", WRONG_CREDENTIAL), || mock.rotate()).await;
    test.set(&[("AZURE_FEDERATED_TOKEN_FILE", &test.file("token", &format!("{CREDENTIAL}\n")))]);
    test.assert_serves().await;
    test.assert_reveals_none(&[mock.plaintexts(), vec![CREDENTIAL.into(), ACCESS_TOKEN.into()]].concat());
}

#[tokio::test(flavor = "multi_thread")]
async fn mock_key_vault_with_a_managed_identity_whose_endpoint_is_updated() {
    netsy_only!();
    let (mut test, mock) = Fixture::with_mock().await;
    let key = use_key_vault(&mut test, &mock) + "netsy";
    test.set(&[(KEYS, &key)]);
    mock.set_identity_updating(true);
    test.assert_waits("404").await;
    mock.set_identity_updating(false);
    test.assert_serves().await;

    let app_service = format!("http://{}/msi/token", mock.address());
    test.set(&[("IDENTITY_ENDPOINT", &app_service), ("IDENTITY_HEADER", WRONG_CREDENTIAL)]);
    assert!(test.run_on_bucket(&["keys", "rewrap"]).unwrap_err().contains("invalid_request"));
    test.set(&[("IDENTITY_HEADER", CREDENTIAL)]);
    test.run_on_bucket(&["keys", "rewrap"]).unwrap();
    test.assert_reveals_none(&[CREDENTIAL, ACCESS_TOKEN]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_service_on_loopback_is_never_reached_through_a_proxy() {
    netsy_only!();
    let (mut test, mock) = Fixture::with_mock().await;
    let key = format!("transit:https://{}/v1/transit/keys/netsy", mock.address());
    // The proxy is a closed port.
    test.set(&[(KEYS, &key), ("VAULT_TOKEN_FILE", &test.file("token", CREDENTIAL)), ("NO_PROXY", "other.test")]);
    test.assert_exits(&[&key, "the mock has no /v1/transit"]).await;
}

mod suite_stores {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn real_vault_with_the_least_privileges() {
        netsy_only!();
        let vault = RealServer::vault();
        let mut test = Fixture::new(vault.address()).await;
        let mut policy = String::new();
        for key in ["netsy", "other"] {
            vault.run_vault(&["write", "-force", &format!("transit/keys/{key}")]);
            for operation in ["encrypt", "decrypt"] {
                policy += &format!("path \"transit/{operation}/{key}\" {{ capabilities = [\"update\"] }}\n");
            }
        }
        vault.run_vault(&["policy", "write", "netsy", &test.file("policy.hcl", &policy)]);
        let token = vault.run_vault(&["token", "create", "-policy=netsy", "-no-default-policy", "-field=token"]);
        let (valid, wrong) = (test.file("token", &format!("{token}\n")), test.file("wrong", WRONG_CREDENTIAL));
        test.set(&[("VAULT_TOKEN_FILE", &valid), ("VAULT_CACERT", &vault.vault_ca().display().to_string())]);
        let prefix = format!("transit:https://{}/v1/transit/keys/", test.proxy.address());
        let rotate = || drop(vault.run_vault(&["write", "-force", "transit/keys/netsy/rotate"]));
        test.exercise(&prefix, ("VAULT_TOKEN_FILE", &wrong), rotate).await;

        // After the rewrap, nothing needs the first version. An agent writes the token late.
        vault.run_vault(&["write", "transit/keys/netsy/config", "min_decryption_version=2"]);
        test.set(&[("VAULT_TOKEN_FILE", &test.file("token", ""))]);
        test.assert_waits("is empty").await;
        test.file("token", &token);
        test.assert_serves().await;
        test.run_on_bucket(&["keys", "rewrap"]).unwrap();
        test.assert_reveals_none(&[token]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn moto_kms_with_the_least_privileges() {
        netsy_only!();
        const SETUP: &str = r#"
import json
kms, iam = client("kms"), client("iam")
for name in "netsy", "other":
    kms.create_alias(AliasName="alias/" + name, TargetKeyId=kms.create_key()["KeyMetadata"]["KeyId"])
allow = {"Effect": "Allow", "Action": ["kms:Encrypt", "kms:Decrypt"], "Resource": "*"}
iam.create_user(UserName="node")
iam.put_user_policy(UserName="node", PolicyName="kms", PolicyDocument=json.dumps({"Version": "2012-10-17", "Statement": [allow]}))
key = iam.create_access_key(UserName="node")["AccessKey"]
print(key["AccessKeyId"], key["SecretAccessKey"])
"#;
        const ROTATE: &str = r#"
kms = client("kms")
kms.rotate_key_on_demand(KeyId=kms.describe_key(KeyId="alias/netsy")["KeyMetadata"]["KeyId"])
"#;
        let moto = RealServer::moto();
        let credentials = moto.run_boto(SETUP);
        let (id, secret) = credentials.split_once(' ').unwrap();
        moto.set_moto_auth(true);
        let mut test = Fixture::new(moto.address()).await;
        test.set(&[
            ("AWS_ENDPOINT_URL_KMS", &format!("http://{}", test.proxy.address())),
            ("AWS_ACCESS_KEY_ID", id),
            ("AWS_SECRET_ACCESS_KEY", secret),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ]);
        let rotate = || {
            moto.set_moto_auth(false);
            moto.run_boto(ROTATE);
            moto.set_moto_auth(true);
        };
        let prefix = "awskms:arn:aws:kms:us-east-1:123456789012:alias/";
        test.exercise(prefix, ("AWS_SECRET_ACCESS_KEY", WRONG_CREDENTIAL), rotate).await;
        test.assert_reveals_none(&[secret]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn mock_cloud_kms_with_the_metadata_server_and_federation() {
        netsy_only!();
        let (mut test, mock) = Fixture::with_mock().await;
        let (endpoint, metadata) = (format!("https://{}/", test.proxy.address()), mock.address().to_string());
        test.set(&[("CLOUDSDK_API_ENDPOINT_OVERRIDES_CLOUDKMS", &endpoint)]);
        test.set(&[("GCE_METADATA_HOST", &metadata), ("GCE_METADATA_IP", &metadata)]);
        let [valid, wrong] = [("valid", CREDENTIAL), ("wrong", WRONG_CREDENTIAL)].map(|(name, subject)| {
            let account = json!({
                "type": "external_account",
                "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/p/providers/q",
                "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
                "token_url": format!("http://{}/v1/token", mock.address()),
                "credential_source": { "file": test.file(name, subject) },
            });
            test.file(&format!("{name}.json"), &account.to_string())
        });
        let prefix = "gcpkms:projects/p/locations/global/keyRings/r/cryptoKeys/";
        test.exercise(prefix, ("GOOGLE_APPLICATION_CREDENTIALS", &wrong), || mock.rotate()).await;
        test.set(&[("GOOGLE_APPLICATION_CREDENTIALS", &valid)]);
        test.assert_serves().await;
        test.assert_reveals_none(&[mock.plaintexts(), vec![CREDENTIAL.into(), ACCESS_TOKEN.into()]].concat());
    }
}

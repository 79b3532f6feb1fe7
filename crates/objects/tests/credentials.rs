//! The credential chains, configured as a user would.
//!
//! They read the environment, so each case runs in its own process. That process writes one object, and the fake store
//! reports which credentials it used.

mod azure;
mod outages;
mod proxies;
mod rewritten;
mod tls;

use std::process::{Command, Output};

use bytes::Bytes;
use netsy_fakestore::{BUCKET, Calls, Dialect, FakeStore, Fault, FaultKind};
use netsy_objects::retry::retried;
use netsy_objects::{BucketConfig, Encryption, Provider, open};

use crate::common::token_server::TokenServer;

const CHILD_ENDPOINT: &str = "NETSY_TEST_ENDPOINT";
const CHILD_AZURE: &str = "NETSY_TEST_AZURE";
const CHILD_GCS: &str = "NETSY_TEST_GCS";
/// The child first reads, with retries, as a starting node does.
const CHILD_READS: &str = "NETSY_TEST_READS";
/// The child first reads the object `stop` until it exists, whatever the errors.
const CHILD_POLLS: &str = "NETSY_TEST_POLLS";
/// The child only reports the warning about its endpoint, and sends no request.
const CHILD_WARNS: &str = "NETSY_TEST_WARNS";
const EXPIRES: &str = "2999-01-01T00:00:00Z";

/// Does nothing unless another test runs it as a child process.
#[tokio::test]
async fn child_writes() {
    let Ok(endpoint) = std::env::var(CHILD_ENDPOINT) else { return };
    let is_set = |name| std::env::var_os(name).is_some();
    let provider = match (is_set(CHILD_AZURE), is_set(CHILD_GCS)) {
        (true, _) => Provider::Azure,
        (_, true) => Provider::Gcs,
        _ => Provider::S3,
    };
    let config = BucketConfig {
        bucket: BUCKET.into(),
        endpoint: Some(endpoint).filter(|endpoint| !endpoint.is_empty()),
        allow_http: true,
        encryption: Encryption::None,
        retry_max_age: std::time::Duration::from_secs(2),
        ..BucketConfig::new(provider)
    };
    if is_set(CHILD_WARNS) {
        println!("outcome: {}", config.endpoint_warning().unwrap_or("no warning".into()));
        return;
    }
    let write = async {
        let bucket = open(&config).await?.data;
        if is_set(CHILD_POLLS) {
            // Bounded, so that the child of a failed test exits.
            for _ in 0..1_200 {
                if matches!(bucket.get("stop").await, Ok(Some(_))) {
                    break;
                }
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
        if is_set(CHILD_READS) {
            retried(&*bucket, || bucket.get("written")).await?;
        }
        bucket.create("written", Bytes::new()).await
    };
    println!("outcome: {}", write.await.map_or_else(|e| format!("{:?}: {e}", e.kind), |_| "written".into()));
}

struct Case {
    fake: FakeStore,
    /// Stands in for every token and metadata service that a case does not set up. Responds with 404.
    other_services: TokenServer,
    home: tempfile::TempDir,
    env: Vec<(&'static str, String)>,
}

impl Case {
    async fn new() -> Case {
        Case::of(Dialect::S3).await
    }

    async fn of(dialect: Dialect) -> Case {
        Case::on(FakeStore::start(dialect).await.unwrap())
    }

    fn on(fake: FakeStore) -> Case {
        Case {
            fake,
            other_services: TokenServer::start(|_, _| None),
            home: tempfile::tempdir().unwrap(),
            env: Vec::new(),
        }
    }

    fn env(mut self, name: &'static str, value: impl Into<String>) -> Case {
        self.env.push((name, value.into()));
        self
    }

    fn file(self, path: &str, text: &str) -> Case {
        let path = self.home.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
        self
    }

    fn path(&self, path: &str) -> String {
        self.home.path().join(path).display().to_string()
    }

    /// Returns the credentials that signed the write, or the error.
    async fn run(&self) -> Result<String, String> {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "credentials::child_writes", "--nocapture"]).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.env("HOME", self.home.path()).env(CHILD_ENDPOINT, self.fake.endpoint());
        // No test may contact the machine's real metadata service.
        for name in [
            "AWS_METADATA_ENDPOINT",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT",
            "AWS_ENDPOINT_URL_STS",
            "AWS_ENDPOINT_URL_SIGNIN",
            "AWS_ENDPOINT_URL_SSO",
            "AWS_ENDPOINT_URL_SSO_OIDC",
            "AZURE_AUTHORITY_HOST",
            "IDENTITY_ENDPOINT",
        ] {
            command.env(name, &self.other_services.endpoint);
        }
        for name in ["GCE_METADATA_HOST", "GCE_METADATA_IP"] {
            command.env(name, self.other_services.endpoint.trim_start_matches("http://"));
        }
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command.envs(self.env.iter().map(|(k, v)| (k, v)));
        let Output { stdout, stderr, .. } =
            tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        let text = String::from_utf8_lossy(&stdout).into_owned() + &String::from_utf8_lossy(&stderr);
        let outcome = text.lines().find_map(|l| l.split_once("outcome: ")).map(|(_, o)| o.to_string());
        match outcome.as_deref() {
            Some("written") => Ok(self.fake.last_authorization()),
            Some(error) => Err(error.to_string()),
            None => panic!("the child printed no outcome: {text}"),
        }
    }
}

#[tokio::test]
async fn keys_in_the_environment() {
    let case = Case::new()
        .await
        .env("AWS_ACCESS_KEY_ID", "AKENV")
        .env("AWS_SECRET_ACCESS_KEY", "s")
        .env("AWS_SESSION_TOKEN", "tok");
    // They take precedence over a profile.
    let case = case.file(".aws/credentials", "[default]\naws_access_key_id = AKFILE\naws_secret_access_key = s\n");
    let who = case.run().await.unwrap();
    assert!(who.contains("Credential=AKENV/") && who.ends_with(" tok"), "{who}");
}

#[tokio::test]
async fn the_container_of_eks_pod_identity() {
    let service = TokenServer::start(|line, _| {
        let body = format!(r#"{{"AccessKeyId":"AKPOD","SecretAccessKey":"s","Token":"pod","Expiration":"{EXPIRES}"}}"#);
        line.starts_with("GET /v1/credentials").then_some(("application/json", body))
    });
    let case = Case::new().await.file("token", "secret of the pod");
    let uri = format!("{}/v1/credentials", service.endpoint);
    let token = case.path("token");
    let case = case.env("AWS_CONTAINER_CREDENTIALS_FULL_URI", uri).env("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token);
    let who = case.run().await.unwrap();
    assert!(who.contains("Credential=AKPOD/") && who.ends_with(" pod"), "{who}");
}

#[tokio::test]
async fn an_instance_role_from_the_metadata_service() {
    let service = TokenServer::start(|line, _| {
        let role =
            format!(r#"{{"AccessKeyId":"AKROLE","SecretAccessKey":"s","Token":"role","Expiration":"{EXPIRES}"}}"#);
        match line.split(' ').nth(1)? {
            "/latest/api/token" => Some(("text/plain", "session".into())),
            "/latest/meta-data/iam/security-credentials/" => Some(("text/plain", "node".into())),
            "/latest/meta-data/iam/security-credentials/node" => Some(("application/json", role)),
            _ => None,
        }
    });
    let who = Case::new().await.env("AWS_METADATA_ENDPOINT", &service.endpoint).run().await.unwrap();
    assert!(who.contains("Credential=AKROLE/") && who.ends_with(" role"), "{who}");
    assert!(service.requests()[0].0.starts_with("PUT "), "IMDSv2 starts with a session: {:?}", service.requests());

    // The variables that AWS's own tools read.
    let case =
        Case::new().await.env("AWS_METADATA_ENDPOINT", "").env("AWS_EC2_METADATA_SERVICE_ENDPOINT", &service.endpoint);
    let requests = service.requests().len();
    let error = case.run().await.unwrap_err();
    assert!(error.contains("AWS_ACCESS_KEY_ID"), "{error}");
    assert_eq!(service.requests().len(), requests, "AWS_EC2_METADATA_DISABLED was ignored");
    let who = case.env("AWS_EC2_METADATA_DISABLED", "false").run().await.unwrap();
    assert!(who.contains("Credential=AKROLE/") && who.contains("/us-east-1/s3/"), "{who}");
}

#[tokio::test]
async fn the_configured_endpoint_wins_unless_the_cluster_is_at_the_variables() {
    let other = FakeStore::start(Dialect::S3).await.unwrap();
    let new_case = async |variable| {
        Case::new()
            .await
            .env("AWS_ACCESS_KEY_ID", "AK")
            .env("AWS_SECRET_ACCESS_KEY", "s")
            .env(variable, other.endpoint())
    };
    for variable in ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"] {
        let case = new_case(variable).await;
        case.run().await.unwrap();
        assert!(case.fake.object("written").is_some() && other.keys().is_empty(), "{variable}");
    }

    other.put_object("cluster.json", "{}");
    let case = new_case("AWS_ENDPOINT_URL_S3").await;
    case.run().await.unwrap();
    assert!(other.object("written").is_some() && case.fake.keys().is_empty());

    // An outage there must not start a second cluster, nor stop one that exists at the configured endpoint.
    other.inject(Fault::new(Calls::all(), FaultKind::StatusBefore(503)));
    let error = case.run().await.unwrap_err();
    assert!(error.contains("AWS_ENDPOINT_URL_S3 differs") && case.fake.keys().is_empty(), "{error}");
    case.fake.put_object("cluster.json", "{}");
    case.run().await.unwrap();
    assert!(case.fake.object("written").is_some());
}

#[tokio::test]
async fn missing_credentials_are_a_clear_error() {
    let case = Case::new().await;
    let error = case.run().await.unwrap_err();
    assert!(error.contains(&case.other_services.endpoint) || error.contains("credentials"), "{error}");
}

#[cfg(not(feature = "aws-profile"))]
#[tokio::test]
async fn a_profile_is_refused_by_a_build_that_cannot_read_it() {
    let error = Case::new().await.env("AWS_PROFILE", "work").run().await.unwrap_err();
    assert!(error.contains("AWS_PROFILE names \"work\"") && error.contains("aws-profile"), "{error}");
}

#[cfg(feature = "aws-profile")]
mod profiles {
    use super::*;

    const KEYS: &str = "[base]\naws_access_key_id = AKBASE\naws_secret_access_key = s\n";

    #[tokio::test]
    async fn keys_of_a_named_profile_with_its_region() {
        let case = Case::new().await.env("AWS_PROFILE", "base");
        let case = case.file(".aws/credentials", KEYS).file(".aws/config", "[profile base]\nregion = eu-west-9\n");
        let who = case.run().await.unwrap();
        assert!(who.contains("Credential=AKBASE/") && who.contains("/eu-west-9/s3/"), "{who}");
    }

    #[tokio::test]
    async fn the_default_profile_needs_no_naming_and_files_may_be_elsewhere() {
        let case = Case::new().await.file("elsewhere", &KEYS.replace("base", "default"));
        let path = case.path("elsewhere");
        let who = case.env("AWS_SHARED_CREDENTIALS_FILE", path).run().await.unwrap();
        assert!(who.contains("Credential=AKBASE/"), "{who}");
    }

    #[tokio::test]
    async fn a_credential_process() {
        let response = format!(
            r#"{{"Version":1,"AccessKeyId":"AKPROC","SecretAccessKey":"s","SessionToken":"p","Expiration":"{EXPIRES}"}}"#
        );
        let case = Case::new().await.file("answer.json", &response);
        let config = format!("[default]\ncredential_process = cat {}\n", case.path("answer.json"));
        let who = case.file(".aws/config", &config).run().await.unwrap();
        assert!(who.contains("Credential=AKPROC/") && who.ends_with(" p"), "{who}");
    }

    #[tokio::test]
    async fn a_session_of_aws_login() {
        let config = "[default]\nlogin_session = arn:aws:iam::123456789012:user/operator\nregion = us-east-1\n";
        // The file's name is the SHA-256 of the session's ARN.
        let cache = ".aws/login/cache/05d4293b920f9332873333ef86001c397e826748e69c2ddcd0f661ed93f13355.json";
        let session = serde_json::json!({
            "accessToken": {
                "accessKeyId": "AKLOGIN",
                "secretAccessKey": "s",
                "sessionToken": "login",
                "accountId": "123456789012",
                "expiresAt": EXPIRES,
            },
            "tokenType": "aws_sigv4",
            "refreshToken": "r",
            "idToken": "i",
            "clientId": "c",
            "dpopKey": "k",
        });

        let case = Case::new().await.file(".aws/config", config).file(cache, &session.to_string());
        let who = case.run().await.unwrap();
        assert!(who.contains("Credential=AKLOGIN/") && who.ends_with(" login"), "{who}");
    }

    #[tokio::test]
    async fn a_chain_of_assumed_roles() {
        let sts = TokenServer::start(|_, body| {
            let role = if body.contains("first") { "AKFIRST" } else { "AKSECOND" };
            let xml = format!(
                "<AssumeRoleResponse xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\"><AssumeRoleResult><Credentials>\
                 <AccessKeyId>{role}</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>sts</SessionToken>\
                 <Expiration>{EXPIRES}</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>"
            );
            body.contains("Action=AssumeRole").then_some(("text/xml", xml))
        });
        let config = "[profile second]\nrole_arn = arn:aws:iam::1:role/second\nsource_profile = first\nregion = us-east-1\n\
                      [profile first]\nrole_arn = arn:aws:iam::1:role/first\nsource_profile = base\n";
        let case = Case::new().await.env("AWS_PROFILE", "second").env("AWS_ENDPOINT_URL_STS", &sts.endpoint);
        let who = case.file(".aws/credentials", KEYS).file(".aws/config", config).run().await.unwrap();
        assert!(who.contains("Credential=AKSECOND/") && who.ends_with(" sts"), "{who}");
        assert_eq!(sts.requests().len(), 2, "{:?}", sts.requests());
    }

    #[tokio::test]
    async fn a_single_sign_on_session() {
        let portal = TokenServer::start(|line, _| {
            let json = r#"{"roleCredentials":{"accessKeyId":"AKSSO","secretAccessKey":"s","sessionToken":"sso","expiration":32472144000000}}"#;
            line.contains("/federation/credentials?").then(|| ("application/json", json.to_string()))
        });
        let config = "[default]\nsso_session = corp\nsso_account_id = 1\nsso_role_name = r\nregion = us-east-1\n\
                      [sso-session corp]\nsso_region = us-east-1\nsso_start_url = https://corp.example/start\n";
        // The name of the file is the SHA-1 of the session's name.
        let cache = format!(".aws/sso/cache/{}.json", SHA1_OF_CORP);
        let token = format!(
            r#"{{"accessToken":"t","expiresAt":"{EXPIRES}","region":"us-east-1","startUrl":"https://corp.example/start"}}"#
        );
        let case = Case::new().await.env("AWS_ENDPOINT_URL_SSO", &portal.endpoint);
        let who = case.file(".aws/config", config).file(&cache, &token).run().await.unwrap();
        assert!(who.contains("Credential=AKSSO/") && who.ends_with(" sso"), "{who}");
    }

    #[tokio::test]
    async fn the_profiles_region_applies_to_keys_from_the_environment() {
        let case = Case::new().await.env("AWS_ACCESS_KEY_ID", "AKENV").env("AWS_SECRET_ACCESS_KEY", "s");
        let case = case.file(".aws/config", "[default]\nregion = eu-west-9\n");
        let who = case.run().await.unwrap();
        assert!(who.contains("Credential=AKENV/") && who.contains("/eu-west-9/s3/"), "{who}");
        let who = case.env("AWS_REGION", "eu-north-9").run().await.unwrap();
        assert!(who.contains("/eu-north-9/s3/"), "{who}");
    }

    /// The endpoint that the profile gives a node that has no other.
    async fn endpoint_of(case: Case) -> Option<String> {
        let warning = case.env(CHILD_ENDPOINT, "").env(CHILD_WARNS, "1").run().await.unwrap_err();
        Some(warning.strip_prefix("the store is at ")?.split_once(',')?.0.to_owned())
    }

    #[tokio::test]
    async fn the_endpoint_is_that_of_the_selected_profile_and_of_s3() {
        let config = "[default]\nendpoint_url = https://a.test # comment\n\
                      [profile  b]\r\nservices=own\r\nendpoint_url=https://no.test\r\n\
                      [services own]\nsts =\n  endpoint_url = https://no.test\ns3 =\n  endpoint_url = https://b.test ; x\n\
                      [profile c]\nsts =\n  endpoint_url = https://no.test\n\
                      [profile d]\nendpoint_url=https://no.test\nignore_configured_endpoint_urls=true\n";
        for (variable, value, expected) in [
            ("AWS_PROFILE", "", Some("https://a.test")),
            ("AWS_PROFILE", "b", Some("https://b.test")),
            ("AWS_DEFAULT_PROFILE", "b", Some("https://b.test")),
            ("AWS_PROFILE", "c", None),
            ("AWS_PROFILE", "d", None),
            ("AWS_PROFILE", "e", Some("https://e.test")),
            ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "TRUE", None),
        ] {
            let case = Case::new().await.file("config", config).env("AWS_CONFIG_FILE", "~/config");
            let case = case.file(".aws/credentials", "[e]\nENDPOINT_URL=https://e.test").env(variable, value);
            assert_eq!(endpoint_of(case).await.as_deref(), expected, "{variable}={value}");
        }
    }

    #[tokio::test]
    async fn keys_and_region_follow_a_tilde_and_either_variable() {
        for (profile, default_profile) in [("base", "other"), ("", "base")] {
            let case = Case::new().await.file("keys", KEYS).env("AWS_SHARED_CREDENTIALS_FILE", "~/keys");
            let case = case.file("config", "[profile base]\nregion = eu-west-9\n").env("AWS_CONFIG_FILE", "~/config");
            let case = case.env("AWS_PROFILE", profile).env("AWS_DEFAULT_PROFILE", default_profile);
            let who = case.run().await.unwrap();
            assert!(who.contains("Credential=AKBASE/") && who.contains("/eu-west-9/s3/"), "{who}");
        }
    }

    #[tokio::test]
    async fn a_syntax_error_is_refused_with_its_line_and_is_not_quoted() {
        for (text, line) in [("[a]\n\n  b = hunter2", 3), ("[a]\nb: hunter2", 2), ("b = hunter2", 1), ("[hunter2", 1)] {
            let case = Case::new().await.file("keys", text).env("AWS_SHARED_CREDENTIALS_FILE", "~/keys");
            let error = case.run().await.unwrap_err();
            assert!(error.starts_with("Refused") && !error.contains("hunter2"), "{error}");
            assert!(error.contains(&format!("{} on line {line}: ", case.path("keys"))), "{error}");
            assert!(error.contains("NAME = VALUE"), "{error}");
        }
    }

    const SHA1_OF_CORP: &str = "ee0bfd2552fbd840c02cc48b6e823320543c450f";

    #[tokio::test]
    async fn a_missing_profile_is_named_in_the_error() {
        let case = Case::new().await.env("AWS_PROFILE", "missing").file(".aws/config", "[profile other]\nregion = x\n");
        let error = case.run().await.unwrap_err();
        assert!(error.contains("AWS_PROFILE names \"missing\""), "{error}");
    }
}

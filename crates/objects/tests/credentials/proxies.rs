//! Which requests for credentials go through a proxy.

use super::outages::google;
use super::{Case, azure};
use crate::common::token_server::TokenServer;

/// The mock's `HOST:PORT` at an address that reaches this machine but is not loopback, for which no proxy is used.
fn remote(mock: &TokenServer) -> String {
    mock.endpoint.replace("http://127.0.0.1", "0.0.0.0")
}

#[tokio::test]
async fn a_token_service_without_tls_is_never_asked_through_a_proxy() {
    // `HOST` stands for the service.
    let mut sources = vec![
        (Case::new().await, vec![("AWS_METADATA_ENDPOINT", "http://HOST")]),
        (
            Case::new().await.file("token", "secret of the pod"),
            vec![
                ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://HOST"),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "TOKEN"),
            ],
        ),
        (azure::case().await, vec![("IDENTITY_ENDPOINT", "http://HOST")]),
        (google().await, vec![("GCE_METADATA_HOST", "HOST"), ("GCE_METADATA_IP", "HOST")]),
    ];
    // Through the SDK, if the build has it.
    let instance = Case::new().await.env("AWS_METADATA_ENDPOINT", "").env("AWS_EC2_METADATA_DISABLED", "false");
    sources.push((instance, vec![("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://HOST")]));

    let runs = sources.into_iter().map(async |(mut case, variables)| {
        let service = TokenServer::start(|_, _| None);
        let proxy = TokenServer::start(|_, _| None);
        for (name, value) in &variables {
            let value = value.replace("HOST", &remote(&service)).replace("TOKEN", &case.path("token"));
            case = case.env(name, value);
        }
        case.env("HTTP_PROXY", &proxy.endpoint).env("ALL_PROXY", &proxy.endpoint).run().await.unwrap_err();
        assert_eq!(proxy.requests(), [], "{variables:?}");
        assert_ne!(service.requests(), [], "{variables:?}");
    });
    futures::future::join_all(runs).await;
}

#[tokio::test]
async fn a_token_service_with_tls_is_asked_through_the_proxy_and_errors_say_so() {
    let service = TokenServer::start(|_, _| None);
    let sts = format!("https://{}", remote(&service));
    let web_identity = Case::new().await.file("token", "proof").env("AWS_ROLE_ARN", "arn:aws:iam::1:role/r");
    let token = web_identity.path("token");
    let mut cases = vec![web_identity.env("AWS_WEB_IDENTITY_TOKEN_FILE", token)];
    if cfg!(feature = "aws-profile") {
        let config = "[default]\nregion = us-east-1\nrole_arn = arn:aws:iam::1:role/r\nsource_profile = base\n\
                      [profile base]\naws_access_key_id = AK\naws_secret_access_key = s\n";
        cases.push(Case::new().await.file(".aws/config", config));
    }
    for case in cases {
        let proxy = TokenServer::start(|_, _| None);
        let error = case.env("AWS_ENDPOINT_URL_STS", &sts).env("HTTPS_PROXY", &proxy.endpoint).run().await.unwrap_err();
        assert!(error.contains(" in HTTPS_PROXY"), "{error}");
        assert!(proxy.requests()[0].0.starts_with("CONNECT 0.0.0.0:"));
    }
}

#[cfg(feature = "gcp-external-account")]
#[tokio::test]
async fn an_external_account_is_refused_until_its_token_service_is_exempt() {
    let service = TokenServer::start(|_, _| None);
    let proxy = TokenServer::start(|_, _| None);
    let account = serde_json::json!({
        "type": "external_account",
        "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/p/providers/q",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "token_url": format!("https://{}", remote(&service)),
        "credential_source": { "url": format!("http://{}/subject", remote(&service)) },
    });
    let case = google().await.file("adc.json", &account.to_string()).env("HTTP_PROXY", &proxy.endpoint);
    let path = case.path("adc.json");
    let case = case.env("GOOGLE_APPLICATION_CREDENTIALS", path);
    let error = case.run().await.unwrap_err();
    assert!(error.starts_with("Refused") && error.contains("add 0.0.0.0 to NO_PROXY"), "{error}");

    case.env("NO_PROXY", "0.0.0.0").run().await.unwrap_err();
    assert!(service.requests()[0].0.starts_with("GET /subject"));
    assert_eq!(proxy.requests(), []);
}

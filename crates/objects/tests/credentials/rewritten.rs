//! A running process uses a rewritten credentials file.

use netsy_fakestore::{Calls, Fault, FaultKind};

use super::{CHILD_POLLS, Case, EXPIRES};
use crate::common::token_server::TokenServer;
use crate::timing::eventually;

/// Replaces `file` while the store refuses every request. The credentials must change from `FIRST` to `SECOND`.
async fn assert_reread(case: Case, file: &str, text: &str) {
    let case = case.env(CHILD_POLLS, "1");
    let signs_with = async |name: &str| {
        eventually(&format!("a request signed with {name}"), || case.fake.last_authorization().contains(name)).await;
    };
    let rotate = async {
        signs_with("FIRST").await;
        case.fake.inject(Fault::new(Calls::all(), FaultKind::StatusBefore(403)));
        std::fs::write(case.path(file), text).unwrap();
        signs_with("SECOND").await;
        case.fake.clear_faults();
        case.fake.put_object("stop", "x");
    };
    let (who, ()) = tokio::join!(case.run(), rotate);
    assert!(who.unwrap().contains("SECOND"));
}

/// The token that a service issues for the proof in a request's line or body.
fn issued(line: &str, body: &str) -> &'static str {
    match [line, body].concat() {
        request if request.contains("new-proof") => "SECOND",
        request if request.contains("proof") => "FIRST",
        _ => "UNPROVEN",
    }
}

fn oauth_service() -> TokenServer {
    TokenServer::start(|line, body| {
        let token = issued(line, body);
        let json =
            format!(r#"{{"access_token":"{token}","issued_token_type":"x","token_type":"Bearer","expires_in":3600}}"#);
        Some(("application/json", json))
    })
}

#[cfg(feature = "aws-profile")]
#[tokio::test]
async fn aws_profile_files() {
    let keys = |id: &str| format!("[default]\naws_access_key_id = {id}\naws_secret_access_key = s\n");
    for file in [".aws/credentials", ".aws/config"] {
        let case = Case::new().await.env("AWS_REGION", "us-east-1").file(file, &keys("FIRST"));
        assert_reread(case, file, &keys("SECOND")).await;
    }
    let case = Case::new().await.env("AWS_REGION", "us-east-1").env("AWS_SHARED_CREDENTIALS_FILE", "~/keys");
    assert_reread(case.file("keys", &keys("FIRST")), "keys", &keys("SECOND")).await;
}

#[tokio::test]
async fn an_aws_web_identity_token() {
    let sts = TokenServer::start(|line, body| {
        let id = issued(line, body);
        let xml = format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
             <AccessKeyId>{id}</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>\
             <Expiration>{EXPIRES}</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
             </AssumeRoleWithWebIdentityResponse>"
        );
        Some(("text/xml", xml))
    });
    let case = Case::new().await.file("token", "proof").env("AWS_ENDPOINT_URL_STS", &sts.endpoint);
    let token = case.path("token");
    let case = case.env("AWS_WEB_IDENTITY_TOKEN_FILE", token).env("AWS_ROLE_ARN", "arn:aws:iam::1:role/netsy");
    assert_reread(case, "token", "new-proof").await;
}

#[tokio::test]
async fn an_azure_federated_token() {
    let entra = oauth_service();
    let case = super::azure::case().await.file("token", "proof").env("AZURE_AUTHORITY_HOST", &entra.endpoint);
    let token = case.path("token");
    let case = case.env("AZURE_TENANT_ID", "tenant").env("AZURE_CLIENT_ID", "app");
    assert_reread(case.env("AZURE_FEDERATED_TOKEN_FILE", token), "token", "new-proof").await;
}

#[cfg(feature = "gcp-external-account")]
#[tokio::test]
async fn googles_credentials_file() {
    let sts = oauth_service();
    let case = super::tls::trusting(netsy_fakestore::Dialect::Gcs, &super::tls::self_signed(|_| {})).await;
    let case = case.file("old", "proof").file("new", "new-proof");
    let [old, new] = ["old", "new"].map(|subject| {
        let account = serde_json::json!({
            "type": "external_account",
            "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/p/providers/q",
            "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
            "token_url": sts.endpoint,
            "credential_source": { "file": case.path(subject) },
        });
        account.to_string()
    });
    let path = case.path("adc.json");
    assert_reread(case.file("adc.json", &old).env("GOOGLE_APPLICATION_CREDENTIALS", path), "adc.json", &new).await;
}

//! A throttled or restarting credential service is an outage. A rejected identity is a permanent error.

use netsy_fakestore::Dialect;

use super::tls::{self_signed, trusting};
use super::{CHILD_READS, Case, EXPIRES};
use crate::common::token_server::TokenServer;

type Failure = (u16, &'static str);

/// Issues a token in the format of Microsoft Entra ID and of Google.
fn oauth_service(failures: usize, failure: Failure) -> TokenServer {
    let token = r#"{"access_token":"issued","issued_token_type":"x","token_type":"Bearer","expires_in":3600,
                    "expires_on":"4102444800"}"#;
    TokenServer::failing_first(failures, failure, move |_, _| Some(("application/json", token.to_string())))
}

async fn web_identity(failures: usize, failure: Failure) -> Case {
    let sts = TokenServer::failing_first(failures, failure, |_, _| {
        let xml = format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
             <AccessKeyId>AK</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>issued</SessionToken>\
             <Expiration>{EXPIRES}</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
             </AssumeRoleWithWebIdentityResponse>"
        );
        Some(("text/xml", xml))
    });
    let case = Case::new().await.file("token", "proof");
    let token = case.path("token");
    case.env("AWS_WEB_IDENTITY_TOKEN_FILE", token)
        .env("AWS_ROLE_ARN", "arn:aws:iam::1:role/netsy")
        .env("AWS_ENDPOINT_URL_STS", &sts.endpoint)
}

async fn managed_identity(failures: usize, failure: Failure) -> Case {
    super::azure::case().await.env("IDENTITY_ENDPOINT", oauth_service(failures, failure).endpoint)
}

/// Google's credentials are used only over TLS.
pub async fn google() -> Case {
    trusting(Dialect::Gcs, &self_signed(|_| {})).await
}

async fn google_metadata(failures: usize, failure: Failure) -> Case {
    let host = oauth_service(failures, failure).endpoint.replace("http://", "");
    google().await.env("GCE_METADATA_HOST", &host).env("GCE_METADATA_IP", host)
}

async fn assert_waited_out(case: Case, failure: Failure) {
    let who = case.env(CHILD_READS, "1").run().await.unwrap_or_else(|error| panic!("{failure:?}: {error}"));
    assert!(who.contains("issued"), "{failure:?}: {who}");
}

#[tokio::test]
async fn transient_faults_of_sts_are_waited_out() {
    for failure in [
        (400, "<ErrorResponse><Error><Type>Sender</Type><Code>Throttling</Code></Error></ErrorResponse>"),
        (400, "<ErrorResponse><Error><Type>Sender</Type><Code>IDPCommunicationError</Code></Error></ErrorResponse>"),
        (404, "404 page not found"),
    ] {
        assert_waited_out(web_identity(2, failure).await, failure).await;
    }
}

#[tokio::test]
async fn transient_faults_of_azures_identity_endpoint_are_waited_out() {
    for failure in [(404, ""), (410, ""), (400, r#"{"error":"temporarily_unavailable"}"#)] {
        assert_waited_out(managed_identity(2, failure).await, failure).await;
    }
}

#[tokio::test]
async fn transient_faults_of_googles_metadata_server_are_waited_out() {
    for failure in [(404, "Not Found"), (403, r#"{"error":{"errors":[{"reason":"rateLimitExceeded"}]}}"#)] {
        assert_waited_out(google_metadata(2, failure).await, failure).await;
    }
}

#[cfg(feature = "gcp-external-account")]
#[tokio::test]
async fn a_failed_token_exchange_of_an_external_account_is_repeated() {
    let failure = (400, r#"{"error":"temporarily_unavailable"}"#);
    let case = google().await.file("subject", "proof");
    let account = serde_json::json!({
        "type": "external_account",
        "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/p/providers/q",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "token_url": oauth_service(2, failure).endpoint,
        "credential_source": { "file": case.path("subject") },
    });
    let path = case.path("adc.json");
    let case = case.file("adc.json", &account.to_string()).env("GOOGLE_APPLICATION_CREDENTIALS", path);
    assert_waited_out(case, failure).await;
}

#[tokio::test]
async fn a_rejected_identity_is_a_permanent_error_for_writes_and_reads() {
    let denied = (403, "<ErrorResponse><Error><Code>AccessDenied</Code></Error></ErrorResponse>");
    for (case, code) in [
        (web_identity(usize::MAX, denied).await, "AccessDenied"),
        (managed_identity(usize::MAX, (400, r#"{"error":"invalid_request"}"#)).await, "invalid_request"),
        (google_metadata(usize::MAX, (403, "PERMISSION_DENIED")).await, "PERMISSION_DENIED"),
    ] {
        let write = case.run().await.unwrap_err();
        let read = case.env(CHILD_READS, "1").run().await.unwrap_err();
        for error in [write, read] {
            assert!(error.starts_with("Refused") && error.contains("rejected this identity"), "{error}");
            assert!(error.contains(code) && !error.contains("deleting objects"), "{error}");
        }
    }
}

//! Azure's credential sources.

use netsy_fakestore::Dialect;
use netsy_fakestore::azure::{ACCOUNT, ACCOUNT_KEY, sas_token};
use netsy_fakestore::real::RealServer;

use super::{CHILD_AZURE, CHILD_ENDPOINT, Case};
use crate::common::token_server::TokenServer;

pub async fn case() -> Case {
    Case::of(Dialect::Azure).await.env(CHILD_AZURE, "1").env("AZURE_STORAGE_ACCOUNT", ACCOUNT)
}

/// Issues a token to requests that start with `request` and contain `proof`.
fn token_service(request: &'static str, proof: &'static str) -> TokenServer {
    TokenServer::start(move |line, body| {
        let token = r#"{"access_token":"issued","expires_in":3600,"expires_on":"4102444800"}"#;
        let valid = line.starts_with(request) && (line.contains(proof) || body.contains(proof));
        valid.then(|| ("application/json", token.to_string()))
    })
}

#[tokio::test]
async fn workload_identity_and_client_secret() {
    let entra = token_service("POST /tenant/oauth2/v2.0/token", "=proof");
    for variable in ["AZURE_FEDERATED_TOKEN_FILE", "AZURE_CLIENT_SECRET"] {
        let case = case().await.file("token", "proof").env("AZURE_AUTHORITY_HOST", format!("{}/", entra.endpoint));
        let value = if variable.ends_with("FILE") { case.path("token") } else { "proof".into() };
        let case = case.env("AZURE_TENANT_ID", "tenant").env("AZURE_CLIENT_ID", "app").env(variable, value);
        assert_eq!(case.run().await.unwrap().trim(), "Bearer issued");
    }
}

#[tokio::test]
async fn a_user_assigned_managed_identity() {
    let metadata = token_service("GET /", "client_id=app");
    let case = case().await.env("IDENTITY_ENDPOINT", &metadata.endpoint).env("AZURE_CLIENT_ID", "app");
    assert_eq!(case.run().await.unwrap().trim(), "Bearer issued");
}

#[tokio::test]
async fn unusable_credentials_are_reported_without_their_values() {
    for (variable, value, expected) in [
        ("AZURE_CLIENT_ID", "app", "no usable Azure credentials"),
        ("AZURE_CLIENT_SECRET", "hunter2", "AZURE_TENANT_ID"),
        ("AZURE_STORAGE_KEY", "hunter2!", "Invalid Access Key"),
        ("AZURE_STORAGE_TOKEN", "hunter2\nx", "control characters"),
        ("AZURE_STORAGE_CONNECTION_STRING", "hunter2=", "AccountName or BlobEndpoint"),
        ("AZURE_STORAGE_ENCRYPTION_KEY", "hunter2", "encryption scope"),
    ] {
        let error = case().await.env(variable, value).run().await.unwrap_err();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{variable}: {error}");
    }
}

mod suite_stores {
    use super::*;

    #[tokio::test]
    async fn azurite_verifies_keys_and_sas_tokens() {
        let server = RealServer::azurite();
        let endpoint = server.endpoint();
        let sas = sas_token();
        let run =
            async |variable, value: &str| case().await.env(CHILD_ENDPOINT, &endpoint).env(variable, value).run().await;
        run("AZURE_STORAGE_KEY", ACCOUNT_KEY).await.unwrap();
        run("AZURE_STORAGE_SAS_TOKEN", &format!("?{sas}")).await.unwrap();
        for (variable, wrong) in
            [("AZURE_STORAGE_KEY", "hunter22"), ("AZURE_STORAGE_SAS_TOKEN", &format!("{sas}hunter22"))]
        {
            let error = run(variable, wrong).await.unwrap_err();
            assert!(error.contains("403") && !error.contains("hunter22"), "{error}");
        }
        for secret in [format!("AccountKey={ACCOUNT_KEY}"), format!("SharedAccessSignature={sas}")] {
            let case = Case::new().await.env(CHILD_AZURE, "1").env(CHILD_ENDPOINT, "");
            case.env("AZURE_STORAGE_CONNECTION_STRING", format!("BlobEndpoint={endpoint};{secret};"))
                .run()
                .await
                .unwrap();
        }
    }
}

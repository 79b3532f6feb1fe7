//! `gcpkms:NAME`: a symmetric key in Google Cloud KMS.

use super::identity::Identity;
use super::{Failure, InvalidKeyName, WrappingKey, context, service};
use crate::encryption::Wrapping;
use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use netsy_objects::Variables;
use netsy_objects::credentials;
use netsy_objects::layout::KeyId;
use object_store::gcp::GcpCredential;
use serde_json::{Value, json};
use zeroize::Zeroizing;

/// gcloud's variable.
const ENDPOINT_VARIABLE: &str = "CLOUDSDK_API_ENDPOINT_OVERRIDES_CLOUDKMS";
const SCOPE: &str = "https://www.googleapis.com/auth/cloudkms";

pub(super) struct CloudKms {
    name: String,
    resource: String,
    identity: Identity<GcpCredential>,
}

impl CloudKms {
    pub(super) fn new(name: String, resource: &str) -> Result<Self, InvalidKeyName> {
        let is_plain = resource.bytes().all(|b| b.is_ascii_alphanumeric() || b"/-_.:".contains(&b));
        match resource.split('/').collect::<Vec<_>>()[..] {
            ["projects", _, "locations", _, "keyRings", _, "cryptoKeys", key] if is_plain && !key.is_empty() => {
                Ok(Self { name, resource: resource.to_owned(), identity: Identity::new() })
            }
            _ => Err(InvalidKeyName::NoKey {
                name,
                form: "gcpkms:projects/PROJECT/locations/LOCATION/keyRings/RING/cryptoKeys/KEY",
            }),
        }
    }

    async fn call(&self, method: &str, id: KeyId, field: &str, value: &str) -> Result<Value, Failure> {
        let endpoint = service::endpoint(ENDPOINT_VARIABLE, "https://cloudkms.googleapis.com".to_owned())?;
        let wire = service::client(&[])?;
        let build = async {
            let provider = credentials::gcp::provider(
                Variables::Standard,
                Some(&endpoint),
                SCOPE,
                &wire,
                Default::default(),
                Default::default(),
            );
            provider.await.map_err(Failure::from)
        };
        let credential = self.identity.get(Box::pin(build)).await?;
        let bearer = format!("Bearer {}", credential.bearer);
        let body = json!({ field: value, "additionalAuthenticatedData": BASE64_STANDARD.encode(context(id)) });
        let url = format!("{endpoint}/v1/{}:{method}", self.resource);
        let response = service::post(&wire, &url, &[("authorization", &bearer)], body, &[]).await;
        self.identity.forget_after(response.as_ref().err()).await;
        response
    }
}

#[async_trait]
impl WrappingKey for CloudKms {
    fn name(&self) -> &str {
        &self.name
    }

    async fn wrap(&self, id: KeyId, secret: &[u8; 32]) -> Result<Wrapping, Failure> {
        let response = self.call("encrypt", id, "plaintext", &BASE64_STANDARD.encode(secret)).await?;
        Ok(Wrapping { key: self.name.clone(), wrapped: service::field(&response, "/ciphertext")?.to_owned() })
    }

    async fn unwrap(&self, id: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure> {
        service::secret(
            &self.call("decrypt", id, "ciphertext", &wrapping.wrapped).await?,
            "/plaintext",
            &BASE64_STANDARD,
        )
    }
}

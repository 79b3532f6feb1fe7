//! `awskms:ARN`: a symmetric key or an alias in AWS KMS.

use super::identity::Identity;
use super::{Failure, InvalidKeyName, WrappingKey, service};
use crate::encryption::Wrapping;
use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::Method;
use netsy_objects::Variables;
use netsy_objects::credentials;
use netsy_objects::dns_suffix;
use netsy_objects::layout::KeyId;
use object_store::aws::{AmazonS3Builder, AwsAuthorizer, AwsCredential};
use serde_json::{Value, json};
use std::sync::Arc;
use zeroize::Zeroizing;

/// `AWS_ENDPOINT_URL` does not apply: it usually names the object store, which must never see a key.
const ENDPOINT_VARIABLE: &str = "AWS_ENDPOINT_URL_KMS";

pub(super) struct AwsKms {
    name: String,
    arn: String,
    region: String,
    identity: Identity<AwsCredential>,
}

impl AwsKms {
    pub(super) fn new(name: String, arn: &str) -> Result<Self, InvalidKeyName> {
        let is_region = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
            ["arn", _, "kms", region, _, key] if is_region(region) && key.contains('/') => {
                Ok(Self { name, arn: arn.to_owned(), region: region.to_owned(), identity: Identity::new() })
            }
            _ => Err(InvalidKeyName::NoArn { name }),
        }
    }

    /// The endpoint for this key's region, or else that for all regions.
    fn endpoint(&self, default: String, lookup: &dyn Fn(&str) -> Option<String>) -> Result<String, Failure> {
        let Some(own) = lookup(&format!("{ENDPOINT_VARIABLE}{}", service::variable_suffix(&self.region))) else {
            return service::endpoint(ENDPOINT_VARIABLE, default);
        };
        let url = service::secure_url("the region's AWS_ENDPOINT_URL_KMS_*", &own).map_err(Failure::refused)?;
        Ok(url.as_str().trim_end_matches('/').to_owned())
    }

    async fn call(&self, action: &str, id: KeyId, field: &str, value: &str) -> Result<Value, Failure> {
        let is_fips = credentials::env("AWS_USE_FIPS_ENDPOINT").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let host = if is_fips { "kms-fips" } else { "kms" };
        let default = format!("https://{host}.{}.{}", self.region, dns_suffix(&self.region));
        let url = self.endpoint(default, &credentials::env)? + "/";
        let wire = service::client(&["AWS_CA_BUNDLE"])?;

        let default_chain = async {
            // Only the credentials of this client are used.
            let builder = AmazonS3Builder::from_env().with_bucket_name("unused").with_region(&self.region);
            let chain = credentials::aws::provider(
                Variables::Standard,
                &builder,
                &wire,
                Default::default(),
                Default::default(),
            )
            .await?;
            Ok::<_, Failure>(chain.provider)
        };
        let kms_only = kms_only_credential(&credentials::env)?;
        let credential = match kms_only {
            Some(credential) => Arc::new(credential),
            None => self.identity.get(Box::pin(default_chain)).await?,
        };

        let body = json!({ "KeyId": self.arn, field: value, "EncryptionContext": { "netsy-data-key": id } });
        let target = format!("TrentService.{action}");
        let headers = [("content-type", "application/x-amz-json-1.1"), ("x-amz-target", &target)];
        let mut request = service::request(Method::POST, &url, &headers, body.to_string())?;
        AwsAuthorizer::new(&credential, "kms", &self.region).try_authorize(&mut request, None)?;

        let response = service::send(&wire, request, &[]).await;
        // Only a refusal drops the cached credentials, which may have been replaced.
        self.identity.forget_after(response.as_ref().err()).await;
        response
    }
}

/// Credentials for KMS alone, for a bucket that another vendor hosts.
fn kms_only_credential(lookup: &dyn Fn(&str) -> Option<String>) -> Result<Option<AwsCredential>, Failure> {
    match (lookup("AWS_ACCESS_KEY_ID_KMS"), lookup("AWS_SECRET_ACCESS_KEY_KMS"), lookup("AWS_SESSION_TOKEN_KMS")) {
        (Some(key_id), Some(secret_key), token) => Ok(Some(AwsCredential { key_id, secret_key, token })),
        (None, None, None) => Ok(None),
        _ => Err(Failure::refused(
            "the credentials for KMS are incomplete: set both AWS_ACCESS_KEY_ID_KMS and AWS_SECRET_ACCESS_KEY_KMS",
        )),
    }
}

#[async_trait]
impl WrappingKey for AwsKms {
    fn name(&self) -> &str {
        &self.name
    }

    async fn wrap(&self, id: KeyId, secret: &[u8; 32]) -> Result<Wrapping, Failure> {
        let response = self.call("Encrypt", id, "Plaintext", &BASE64_STANDARD.encode(secret)).await?;
        Ok(Wrapping { key: self.name.clone(), wrapped: service::field(&response, "/CiphertextBlob")?.to_owned() })
    }

    async fn unwrap(&self, id: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure> {
        let response = self.call("Decrypt", id, "CiphertextBlob", &wrapping.wrapped).await?;
        service::secret(&response, "/Plaintext", &BASE64_STANDARD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_can_have_its_own_endpoint_which_must_be_secure() {
        let key = AwsKms::new(String::new(), "arn:aws:kms:eu-west-1:1:key/k").expect("a key");
        let endpoint = |url: &str| {
            key.endpoint(String::new(), &|name| (name == "AWS_ENDPOINT_URL_KMS_EU_WEST_1").then(|| url.to_owned()))
        };
        assert_eq!(endpoint("https://kms.example/").expect("secure"), "https://kms.example");
        assert!(endpoint("http://kms.example").is_err());
    }

    #[test]
    fn credentials_for_kms_alone_must_be_complete() {
        let with = |set: &[&str]| kms_only_credential(&|name| set.contains(&name).then(|| name.to_lowercase()));
        let both = with(&["AWS_ACCESS_KEY_ID_KMS", "AWS_SECRET_ACCESS_KEY_KMS"]).expect("complete").expect("set");
        assert_eq!((both.key_id.as_str(), both.token.as_deref()), ("aws_access_key_id_kms", None));
        assert!(with(&["AWS_ACCESS_KEY_ID"]).expect("those of the bucket").is_none());
        assert!(with(&["AWS_ACCESS_KEY_ID_KMS"]).is_err());
    }
}

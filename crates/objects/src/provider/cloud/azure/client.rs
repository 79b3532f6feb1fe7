//! Signs Azure requests below `object_store`, because a Shared Key signature must cover the headers added here.

use async_trait::async_trait;
use http::{HeaderValue, Method, StatusCode};
use object_store::ClientOptions;
use object_store::azure::{AzureAuthorizer, AzureCredential, AzureCredentialProvider};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use object_store::path::Path;

use super::super::checksum;
use super::super::errors::{Failure, no_object};
use super::super::wire::{Wire, chain};
use super::account::Account;
use crate::bucket::{BucketError, ErrorKind, Result};

#[derive(Debug, Clone)]
pub(crate) struct AzureClient {
    pub(super) wire: Wire,
    pub(super) account: Account,
    pub(super) container: String,
    pub(super) credentials: AzureCredentialProvider,
    pub(super) encryption_scope: Option<HeaderValue>,
}

impl AzureClient {
    /// Sends one Delete Blob request. `object_store` only offers Blob Batch, whose subrequests this layer cannot sign.
    pub async fn delete(&self, key: &str, path: &Path) -> Result<()> {
        // `+` is the only character of a key that a server may decode as another.
        let url = format!("{}/{}/{}", self.account.url, self.container, path.as_ref().replace('+', "%2B"));
        let request = http::Request::delete(url).header("content-length", 0).body(HttpRequestBody::empty());
        let request = request.map_err(|e| BucketError::refused("delete", key, e))?;
        let fail = |failure: Failure| failure.classify("delete", key, ErrorKind::Unclear);
        let response = self.call(request).await.map_err(|e| fail(Failure::of(&e)))?;
        let status = response.status();
        let body = response.into_body().bytes().await.map_err(|e| fail(Failure::of(&e)))?;
        let body = String::from_utf8_lossy(&body);
        if status.is_success() || (status == StatusCode::NOT_FOUND && no_object(&body)) {
            return Ok(());
        }
        Err(fail(Failure::of_response(status, &body)))
    }
}

/// A request that could not be signed.
#[derive(Debug, thiserror::Error)]
#[error("no usable Azure credentials: {why}")]
struct Unsigned {
    why: String,
    /// The credential provider's error, whose type shows whether a retry may succeed.
    source: Option<object_store::Error>,
}

impl HttpConnector for AzureClient {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for AzureClient {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() == Method::PUT {
            let md5 = checksum::content_md5(request.body().clone()).await?;
            request.headers_mut().insert("content-md5", md5);
            if let Some(scope) = &self.encryption_scope {
                request.headers_mut().insert("x-ms-encryption-scope", scope.clone());
            }
        }
        let unsigned = |why, source| HttpError::new(HttpErrorKind::Unknown, Unsigned { why, source });
        let credential = self.credentials.get_credential().await.map_err(|e| unsigned(chain(&e), Some(e)))?;
        // The authorizer would panic.
        if matches!(&*credential, AzureCredential::BearerToken(token) if HeaderValue::from_str(token).is_err()) {
            return Err(unsigned("the token contains control characters".into(), None));
        }
        AzureAuthorizer::new(&credential, &self.account.name)
            .try_authorize(&mut request)
            .map_err(|e| unsigned(chain(&e), None))?;
        self.wire.call(request).await
    }
}

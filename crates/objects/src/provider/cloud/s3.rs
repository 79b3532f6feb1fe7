//! Amazon S3 and compatible stores.

use std::sync::Arc;

use object_store::RetryConfig;
use object_store::aws::{
    AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredentialProvider, Checksum, S3ConditionalPut,
};

use super::super::Pair;
use super::budget::RetryBudget;
use super::wire::{Wire, chain};
use super::{
    CloudBucket, Dialect, Limits, STANDARD, check_endpoint, check_endpoint_of, endpoint_conflict, invalid, partition,
    prefix_of, require_bucket, trial, warn_of_class,
};
use crate::bucket::{BucketError, Result};
use crate::calls::BucketMetrics;
use crate::config::{BucketConfig, Encryption};
use crate::credentials;
use crate::variables::Variables;

/// The AWS tools' variable for a file of additional trusted certificates.
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";

/// Returns the data bucket and the control bucket.
pub(crate) async fn open(config: &BucketConfig, metrics: &Arc<BucketMetrics>) -> Result<Pair> {
    let mut setup = Setup::new(config)?;
    if let Some(class @ "STANDARD_IA") = setup.class.as_deref() {
        warn_of_class(class);
    }
    setup.extra_roots = extra_roots(config.variables)?;
    if let Some(warning) = endpoint_note(config) {
        tracing::warn!(event = "config_warning", "{warning}");
    }

    let wire = Wire::to_services(setup.extra_roots.as_deref())?;
    let slot = credentials::TrialSlot::default();
    let errors = &metrics.credential_errors;
    let resolved =
        credentials::aws::provider(config.variables, &setup.plain_builder(), &wire, slot.clone(), errors.clone())
            .await?;
    setup.region = setup.region.or(resolved.region);
    setup.check_partition()?;
    let provider = credentials::with_fallback(resolved.provider, errors.clone());

    // Small and rewritten all the time: not for a class that bills by the month.
    let control = |setup: &Setup<'_>| setup.bucket(Limits::control(config), &provider, None, metrics);
    if let Some(variable) = setup.conflicting_endpoint() {
        let allowed = check_endpoint_of(endpoint_conflict::VARIABLE, &variable, setup.allow_http);
        let at_variable = Setup { endpoint: Some(variable), budget: Arc::default(), ..setup.clone() };
        let of_variable = allowed.and_then(|()| control(&at_variable));
        if endpoint_conflict::cluster_is_at_variable(&control(&setup)?, of_variable).await? {
            setup = at_variable;
        }
    }

    let wire = setup.wire_for(credentials::TIMEOUT)?;
    let template = setup.plain_builder().with_retry(Limits::control(config).once()).with_http_connector(wire);
    // Sends nothing yet: the trial is one read, which tests new credentials after their files change.
    slot.get_or_init(|| trial(&setup.prefix, move |provider| template.clone().with_credentials(provider).build()));

    let data = setup.bucket(Limits::data(config), &provider, setup.class.clone(), metrics)?;
    Ok((Arc::new(data), Arc::new(control(&setup)?)))
}

pub(super) fn validate(config: &BucketConfig) -> Result<()> {
    Setup::new(config)?.check_partition()
}

fn configured_endpoint(config: &BucketConfig) -> Option<String> {
    config.endpoint.clone().or_else(|| {
        ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]
            .into_iter()
            .find_map(|name| config.variables.get(name))
    })
}

/// Keys in the environment may be for another store than the profile's, and a cluster may already exist there.
fn uses_profile(config: &BucketConfig) -> bool {
    config.variables.get("AWS_ACCESS_KEY_ID").is_none()
}

/// What becomes of the endpoint in an AWS profile, unless a setting or a variable names one.
pub(crate) fn endpoint_note(config: &BucketConfig) -> Option<String> {
    if config.provider != crate::config::Provider::S3 || configured_endpoint(config).is_some() {
        return None;
    }
    // One with a password is refused, and must not be quoted.
    let endpoint =
        credentials::aws::profile_endpoint(config.variables).ok()?.filter(|endpoint| !endpoint.contains('@'))?;
    Some(if uses_profile(config) {
        format!(
            "the store is at {endpoint}, by the AWS profile's endpoint_url: set storage.endpoint, so that all nodes agree"
        )
    } else {
        format!(
            "the AWS profile's endpoint_url {endpoint} is ignored beside AWS_ACCESS_KEY_ID, so requests go to Amazon: set \
             storage.endpoint, or AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true"
        )
    })
}

fn extra_roots(variables: Variables) -> Result<Option<Vec<u8>>> {
    let Some(path) = variables.get(CA_BUNDLE) else { return Ok(None) };
    std::fs::read(&path)
        .map(Some)
        .map_err(|e| invalid(format!("{} names {path:?}, which cannot be read: {e}", variables.name(CA_BUNDLE))))
}

/// The class that writes must name. `None` if `storage.class` is the bucket's standard one.
fn storage_class(config: &BucketConfig, dialect: &Dialect) -> Result<Option<String>> {
    match config.class.as_deref() {
        None | Some(STANDARD) => Ok(None),
        Some("EXPRESS_ONEZONE") if matches!(dialect, Dialect::S3Express) => Ok(None),
        Some("EXPRESS_ONEZONE") => Err(invalid(format!(
            "storage.class \"EXPRESS_ONEZONE\" needs a directory bucket, whose name ends in \"--x-s3\": {:?} is not one",
            config.bucket
        ))),
        Some(class @ ("STANDARD_IA" | "INTELLIGENT_TIERING")) => Ok(Some(class.to_string())),
        Some(other) => Err(invalid(format!(
            "storage.class {other:?} is not one of \"STANDARD\", \"STANDARD_IA\", \"INTELLIGENT_TIERING\", \"EXPRESS_ONEZONE\""
        ))),
    }
}

#[derive(Clone)]
struct Setup<'a> {
    config: &'a BucketConfig,
    prefix: String,
    endpoint: Option<String>,
    allow_http: bool,
    path_style: bool,
    dialect: Dialect,
    class: Option<String>,
    extra_roots: Option<Vec<u8>>,
    region: Option<String>,
    budget: Arc<RetryBudget>,
}

impl<'a> Setup<'a> {
    fn new(config: &'a BucketConfig) -> Result<Setup<'a>> {
        require_bucket(config)?;
        let env = |name| config.variables.get(name);

        let allow_http = config.allow_http || env("AWS_ALLOW_HTTP").is_some_and(|v| v == "true" || v == "1");
        let mut endpoint = configured_endpoint(config);
        if let Some(endpoint) = &endpoint {
            check_endpoint(endpoint, allow_http)?;
        } else if uses_profile(config)
            && let Some(of_profile) = credentials::aws::profile_endpoint(config.variables)?
        {
            check_endpoint_of("the AWS profile's endpoint_url", &of_profile, allow_http)?;
            endpoint = Some(of_profile);
        }

        if let Some(region) = config.region.as_ref().filter(|region| region.contains(char::is_control)) {
            return Err(invalid(format!("storage.region {region:?} has a control character: remove it")));
        }

        // A bucket name with a dot matches no wildcard certificate.
        let path_style = config.path_style.unwrap_or(endpoint.is_some() || config.bucket.contains('.'));
        let dialect = if config.bucket.ends_with("--x-s3") {
            Dialect::S3Express
        } else {
            Dialect::S3 { unquoted_etags: Arc::default() }
        };

        let class = storage_class(config, &dialect)?;

        Ok(Setup {
            config,
            prefix: prefix_of(config)?,
            endpoint,
            allow_http,
            path_style,
            dialect,
            class,
            extra_roots: None,
            region: config.region.clone().or_else(|| env("AWS_REGION")).or_else(|| env("AWS_DEFAULT_REGION")),
            budget: Arc::default(),
        })
    }

    fn is_express(&self) -> bool {
        matches!(self.dialect, Dialect::S3Express)
    }

    fn endpoint_host(&self) -> Option<String> {
        Some(reqwest::Url::parse(self.endpoint.as_ref()?).ok()?.host_str()?.to_string())
    }

    fn is_amazon(&self) -> bool {
        self.endpoint.is_none() || self.endpoint_host().is_some_and(|host| partition::is_amazon_s3(&host))
    }

    /// `STANDARD` where the store is known to accept it. An object without a class gets the bucket's default.
    fn standard_class(&self) -> Option<String> {
        let is_r2 = self.endpoint_host().is_some_and(|host| host.ends_with(".r2.cloudflarestorage.com"));
        (is_r2 || (self.is_amazon() && !self.is_express())).then(|| STANDARD.into())
    }

    /// The region's endpoint, where `object_store`'s default would be wrong.
    fn partition_endpoint(&self) -> Option<String> {
        let region = self.region.as_ref()?;
        let suffix = partition::dns_suffix(region);
        (suffix != partition::DEFAULT_SUFFIX).then(|| format!("https://s3.{region}.{suffix}"))
    }

    /// `object_store` creates the sessions of directory buckets at `amazonaws.com` only.
    fn check_partition(&self) -> Result<()> {
        match &self.region {
            Some(region) if self.is_express() && self.partition_endpoint().is_some() => Err(invalid(format!(
                "storage.region {region:?}: directory buckets are not supported there; use a general purpose bucket"
            ))),
            _ => Ok(()),
        }
    }

    /// `AWS_ENDPOINT_URL_S3`, if `storage.endpoint` names another store.
    fn conflicting_endpoint(&self) -> Option<String> {
        let configured = self.config.endpoint.as_ref()?.trim_end_matches('/');
        self.config
            .variables
            .get(endpoint_conflict::VARIABLE)
            .filter(|variable| variable.trim_end_matches('/') != configured)
    }

    fn wire_for(&self, timeout: std::time::Duration) -> Result<Wire> {
        Wire::to_store(timeout, self.extra_roots.as_deref())
    }

    /// A builder without retry limits or credentials.
    fn plain_builder(&self) -> AmazonS3Builder {
        let mut builder = self
            .config
            .variables
            .configure(AmazonS3Builder::new(), "AWS_", AmazonS3Builder::with_config)
            .with_bucket_name(&self.config.bucket)
            .with_allow_http(self.allow_http)
            .with_virtual_hosted_style_request(!self.path_style)
            .with_conditional_put(S3ConditionalPut::ETagMatch)
            .with_s3_express(self.is_express())
            // One DELETE per key: not every store implements DeleteObjects.
            .with_disable_bulk_delete(true);

        if let Some(region) = &self.region {
            builder = builder.with_region(region);
        }
        if let Some(endpoint) = self.endpoint.clone().or_else(|| self.partition_endpoint()) {
            // This key takes precedence over every endpoint in the variables.
            builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, self.bucket_endpoint(&endpoint));
        }

        // Object Lock requires a checksum header, and the signature needs this digest anyway. Other stores may reject it.
        if self.is_amazon() && self.config.variables.get("AWS_CHECKSUM_ALGORITHM").is_none() {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }

        match &self.config.encryption {
            Encryption::ProviderManaged | Encryption::None => builder,
            Encryption::CustomerManaged { kms_key_id } => {
                builder.with_sse_kms_encryption(kms_key_id).with_bucket_key(true)
            }
        }
    }

    /// For virtual-hosted requests, `object_store` expects the endpoint to include the bucket's name.
    fn bucket_endpoint(&self, endpoint: &str) -> String {
        match endpoint.split_once("://") {
            // This variable is taken as it is, and may be a host name of the bucket itself.
            _ if self
                .config
                .variables
                .get(endpoint_conflict::VARIABLE)
                .is_some_and(|variable| variable == endpoint) =>
            {
                endpoint.to_string()
            }
            Some((scheme, host)) if !self.path_style && !host.starts_with(&format!("{}.", self.config.bucket)) => {
                format!("{scheme}://{}.{host}", self.config.bucket)
            }
            _ => endpoint.to_string(),
        }
    }

    fn bucket(
        &self,
        limits: Limits,
        credentials: &AwsCredentialProvider,
        class: Option<String>,
        metrics: &Arc<BucketMetrics>,
    ) -> Result<CloudBucket> {
        let wire = self.wire_for(limits.timeout)?.for_store(metrics, &self.budget);
        let build = |retry: RetryConfig| -> Result<Arc<AmazonS3>> {
            let built = self
                .plain_builder()
                .with_retry(retry)
                .with_credentials(Arc::clone(credentials))
                .with_http_connector(wire.clone())
                .build();
            Ok(Arc::new(built.map_err(|e| BucketError::refused("open", "", chain(&e)))?))
        };

        Ok(CloudBucket {
            uplink: wire.uplink(),
            dialect: self.dialect.clone(),
            once: build(limits.once())?,
            retrying: build(limits.retrying())?,
            prefix: self.prefix.clone(),
            class: class.or_else(|| self.standard_class()),
            policy: limits.policy,
            endpoint: self.endpoint.clone(),
            name: format!("s3://{}/{}", self.config.bucket, self.prefix).trim_end_matches('/').to_string(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout;
    use crate::retry::list_all;
    use netsy_api::ids::ChunkSeq;
    use netsy_fakestore::{Calls, FakeStore, Fault, FaultKind, Op};
    use object_store::StaticCredentialProvider;
    use object_store::aws::AwsCredential;

    fn express(fake: &FakeStore) -> CloudBucket {
        fake.shuffle_listings();
        let config = BucketConfig {
            bucket: netsy_fakestore::BUCKET.into(),
            endpoint: Some(fake.endpoint()),
            region: Some("us-east-1".into()),
            allow_http: true,
            ..BucketConfig::new(crate::config::Provider::S3)
        };
        let secret = AwsCredential { key_id: "test".into(), secret_key: "test".into(), token: None };
        let credentials: AwsCredentialProvider = Arc::new(StaticCredentialProvider::new(secret));
        let setup = Setup::new(&config).unwrap();
        let mut bucket = setup.bucket(Limits::data(&config), &credentials, None, &Arc::default()).unwrap();
        // Set the dialect only after the client is built: a real directory bucket needs sessions, which only Amazon
        // issues.
        bucket.dialect = Dialect::S3Express;
        bucket
    }

    fn config(bucket: &str, region: &str, endpoint: Option<&str>) -> BucketConfig {
        BucketConfig {
            bucket: bucket.into(),
            region: Some(region.into()),
            endpoint: endpoint.map(Into::into),
            ..BucketConfig::new(crate::config::Provider::S3)
        }
    }

    #[test]
    fn the_default_endpoint_is_in_the_regions_partition() {
        for (bucket, region, expected) in [
            ("b", "cn-north-1", Some("https://b.s3.cn-north-1.amazonaws.com.cn")),
            ("a.b", "eusc-de-east-1", Some("https://s3.eusc-de-east-1.amazonaws.eu")),
            ("b", "us-gov-west-1", None),
        ] {
            let builder = Setup::new(&config(bucket, region, None)).unwrap().plain_builder();
            assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint).as_deref(), expected);
        }
        let error = config("b--cnn1-az1--x-s3", "cn-north-1", None).validate().unwrap_err().reason;
        assert!(error.contains("general purpose bucket"), "{error}");
    }

    #[test]
    fn class_and_checksum_go_to_stores_known_to_accept_them() {
        for (bucket, endpoint, class, checksum) in [
            ("b", None, true, true),
            ("b", Some("https://bucket.vpce-1.s3.us-east-1.vpce.amazonaws.com"), true, true),
            ("b--use1-az4--x-s3", None, false, true),
            ("b", Some("https://id.r2.cloudflarestorage.com"), true, false),
            ("b", Some("https://ceph-1.us-east-1.elb.amazonaws.com"), false, false),
            ("b", Some("https://s3.example.org"), false, false),
        ] {
            let config = config(bucket, "us-east-1", endpoint);
            let setup = Setup::new(&config).unwrap();
            let algorithm = setup.plain_builder().get_config_value(&AmazonS3ConfigKey::Checksum);
            assert_eq!((setup.standard_class().is_some(), algorithm.is_some()), (class, checksum), "{config:?}");
        }
    }

    #[tokio::test]
    async fn chunks_written_during_an_unordered_listing_leave_no_false_gap() {
        let fake = FakeStore::start(netsy_fakestore::Dialect::S3).await.unwrap();
        let bucket = express(&fake);
        // Chunk 7 is really missing.
        let chunks: Vec<String> = (1..=100).filter(|&seq| seq != 7).map(|seq| layout::chunk(ChunkSeq(seq))).collect();
        chunks[..40].iter().for_each(|key| fake.put_object(key, "x"));
        fake.set_page_size(20);
        let second_page = fake.inject(Fault::new(Calls::all(), FaultKind::StatusBefore(503)).skip(1));
        let (listed, ()) = tokio::join!(list_all(&bucket, layout::LOG, None), async {
            while second_page.hits() == 0 {
                tokio::task::yield_now().await;
            }
            chunks[40..].iter().for_each(|key| fake.put_object(key, "x"));
            fake.clear_faults();
        });
        let listed: Vec<String> = listed.unwrap().into_iter().map(|object| object.key).collect();
        assert!(listed.len() > 40);
        assert_eq!(listed, chunks[..listed.len()]);
    }

    #[tokio::test]
    async fn a_long_unordered_listing_is_read_once() {
        let fake = FakeStore::start(netsy_fakestore::Dialect::S3).await.unwrap();
        let expected: Vec<String> = (1..=2_500).map(|seq| layout::chunk(ChunkSeq(seq))).collect();
        for key in &expected {
            fake.put_object(key, "x");
        }
        let bucket = express(&fake);
        let listed = list_all(&bucket, layout::LOG, None).await.unwrap();
        assert_eq!(listed.into_iter().map(|listed| listed.key).collect::<Vec<_>>(), expected);
        assert_eq!(fake.calls(&Calls::new(Op::List, layout::LOG)), 3, "pages of 1,000 keys");
    }
}

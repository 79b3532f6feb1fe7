//! What the headers of a store's responses reveal about the store and the bucket's settings.

use http::HeaderMap;

/// Earlier versions of SeaweedFS can let two competing writers win, too rarely for the probe to see.
const SEAWEEDFS_SAFE: (u32, u32) = (4, 48);

/// Learned from the responses for the probe's objects.
#[derive(Clone, Debug, Default)]
pub struct BucketTraits {
    /// The `Server` header.
    pub server: String,
    /// The bucket keeps replaced and deleted objects. Google's responses do not show that.
    pub is_versioned: bool,
    /// New objects get a retention period. S3 shows that only to a caller with `s3:GetObjectRetention`.
    pub has_object_lock: bool,
    /// Each read and write is also a request to AWS KMS, because no Bucket Key is used.
    pub calls_kms: bool,
}

impl BucketTraits {
    /// Any response will do, so that a running node notices an upgrade of the store.
    pub(crate) fn observe_server(&mut self, headers: &HeaderMap) {
        if let Some(server) = headers.get("server").and_then(|value| value.to_str().ok()) {
            server.clone_into(&mut self.server);
        }
    }

    pub(crate) fn observe(&mut self, headers: &HeaderMap) {
        self.observe_server(headers);
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        self.is_versioned |= header("x-amz-version-id").or(header("x-ms-version-id")).is_some_and(|id| id != "null");
        self.has_object_lock |= header("x-amz-object-lock-mode").is_some();
        self.calls_kms |= header("x-amz-server-side-encryption").is_some_and(|kind| kind.starts_with("aws:kms"))
            && header("x-amz-server-side-encryption-bucket-key-enabled") != Some("true");
    }

    /// Why the store is unsafe although it passes the probe's races, if that is known.
    pub fn known_defect(&self) -> Option<String> {
        let version = self.server.strip_prefix("SeaweedFS")?.split_whitespace().find_map(|word| {
            let mut numbers = word.split('.').map(|number| number.parse::<u32>().ok());
            numbers.next()?.zip(numbers.next()?)
        })?;
        let (major, minor) = SEAWEEDFS_SAFE;
        (version < SEAWEEDFS_SAFE).then(|| {
            format!(
                "the store is {}, and versions before {major}.{minor} can let two competing writers win",
                self.server
            )
        })
    }

    /// A sentence with advice for each setting that costs money or keeps objects.
    pub fn advice(&self) -> Vec<&'static str> {
        let all = [
            (
                self.is_versioned,
                "The bucket has versioning, so the versions of the test objects remain, as will those of every object that \
                 netsy replaces: add a lifecycle rule that expires noncurrent versions and delete markers.",
            ),
            (
                self.has_object_lock,
                "The bucket has Object Lock, so every version stays for the retention period, including those of elector.json, \
                 which is rewritten constantly: consider locking only a backup.",
            ),
            (
                self.calls_kms,
                "The bucket uses a KMS key without a Bucket Key, so every read and write is also a billed KMS request: enable \
                 the Bucket Key.",
            ),
        ];
        all.into_iter().filter_map(|(applies, advice)| applies.then_some(advice)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(headers: &[(&'static str, &str)]) -> BucketTraits {
        let mut traits = BucketTraits::default();
        traits.observe(&headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect());
        traits
    }

    #[test]
    fn only_seaweedfs_before_its_fix_has_a_known_defect() {
        let servers =
            ["SeaweedFS 30GB 4.18", "SeaweedFS 8000GB 3.97", "SeaweedFS 30GB 4.48", "SeaweedFS 5.1", "nginx 1.2"];
        assert_eq!(servers.map(|s| seen(&[("server", s)]).known_defect().is_some()), [true, true, false, false, false]);
    }

    #[test]
    fn each_setting_gets_its_advice_unless_it_is_off() {
        let kms = ("x-amz-server-side-encryption", "aws:kms");
        assert_eq!(seen(&[kms, ("x-amz-version-id", "1"), ("x-amz-object-lock-mode", "COMPLIANCE")]).advice().len(), 3);
        let bucket_key = ("x-amz-server-side-encryption-bucket-key-enabled", "true");
        assert!(seen(&[kms, bucket_key, ("x-amz-version-id", "null")]).advice().is_empty());
    }
}

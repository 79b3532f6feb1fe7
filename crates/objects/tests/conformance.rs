//! The conformance suite against the fake stores, through the real providers.

use crate::common;

use bytes::Bytes;
use common::fake::{config, start};
use common::{Effort, Versions};
use netsy_fakestore::{Calls, Dialect, FakeStore, Op};
use netsy_objects::{BucketConfig, CreateOutcome, Encryption, open};

#[tokio::test(flavor = "multi_thread")]
async fn fake_s3_conforms() {
    let (fake, buckets) = start(Dialect::S3).await;
    common::conforms(buckets.data, Effort::FULL, Versions::OfContent).await;
    assert!(fake.calls(&Calls::new(Op::List, "log/")) > 10, "2,500 keys took no pages");
}

#[tokio::test(flavor = "multi_thread")]
async fn fake_gcs_conforms() {
    let (_fake, buckets) = start(Dialect::Gcs).await;
    common::conforms(buckets.data, Effort::FULL, Versions::Unique).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_control_buckets_conform_below_a_prefix() {
    for (dialect, versions) in [(Dialect::S3, Versions::OfContent), (Dialect::Gcs, Versions::Unique)] {
        let fake = FakeStore::start(dialect).await.unwrap();
        fake.set_page_size(3);
        let config = BucketConfig { key_prefix: "team/one".into(), ..config(&fake) };
        let effort = Effort { listed_keys: 20, race_rounds: 3, ..Effort::FULL };
        common::conforms(open(&config).await.unwrap().control, effort, versions).await;
        assert!(!fake.keys().is_empty());
        assert!(fake.keys().iter().all(|key| key.starts_with("team/one/")), "{:?}", fake.keys());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_object_creation_names_the_customer_managed_key() {
    for dialect in [Dialect::S3, Dialect::Gcs] {
        let fake = FakeStore::start(dialect).await.unwrap();
        let encryption = Encryption::CustomerManaged { kms_key_id: "projects/p/keys/k".into() };
        let buckets = open(&BucketConfig { encryption, ..config(&fake) }).await.unwrap();
        let created = buckets.data.create("one", Bytes::from_static(b"1")).await.unwrap();
        let CreateOutcome::Created(version) = created else { panic!("it was there") };
        buckets.control.swap("one", Some(&version), Bytes::from_static(b"2")).await.unwrap();
        assert!(buckets.data.get("one").await.unwrap().is_some());
        buckets.data.list("", None, 10).await.unwrap();
        buckets.data.delete("one").await.unwrap();
        let named = [Op::Put, Op::Put].map(|op| (op, "projects/p/keys/k".to_string()));
        assert_eq!(fake.customer_keys(), named, "{dialect:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fake_azure_conforms() {
    let (_fake, buckets) = start(Dialect::Azure).await;
    common::conforms(buckets.data, Effort::FULL, Versions::Unique).await;
}

#[tokio::test]
async fn objects_do_not_inherit_the_buckets_default_class() {
    for (dialect, header, class, data, control) in [
        (Dialect::Gcs, "x-goog-storage-class", "STANDARD", Some("STANDARD"), Some("STANDARD")),
        (Dialect::Gcs, "x-goog-storage-class", "NEARLINE", Some("NEARLINE"), Some("STANDARD")),
        (Dialect::Azure, "x-ms-access-tier", "STANDARD", Some("Hot"), Some("Hot")),
        (Dialect::Azure, "x-ms-access-tier", "PREMIUM", None, None),
    ] {
        let fake = FakeStore::start(dialect).await.unwrap();
        let buckets = open(&BucketConfig { class: Some(class.into()), ..config(&fake) }).await.unwrap();
        for (bucket, expected) in [(buckets.data, data), (buckets.control, control)] {
            bucket.create("key", Bytes::new()).await.unwrap();
            assert_eq!(fake.last_header(header).as_deref(), expected, "{dialect:?} {class}");
        }
    }
}

#[tokio::test]
async fn uploads_carry_a_checksum() {
    for (dialect, header, expected) in
        [(Dialect::Gcs, "x-goog-hash", "crc32c=4waSgw=="), (Dialect::Azure, "content-md5", "JfnnlDI7RTiF9RgfG2JNCw==")]
    {
        let (fake, buckets) = start(dialect).await;
        buckets.data.create("key", Bytes::from_static(b"123456789")).await.unwrap();
        assert_eq!(fake.last_header(header).as_deref(), Some(expected));
    }
}

#[tokio::test]
async fn azure_writes_name_the_encryption_scope() {
    let fake = FakeStore::start(Dialect::Azure).await.unwrap();
    let encryption = Encryption::CustomerManaged { kms_key_id: "scope1".into() };
    let buckets = open(&BucketConfig { encryption, ..config(&fake) }).await.unwrap();
    buckets.control.create("key", Bytes::new()).await.unwrap();
    buckets.control.get("key").await.unwrap();
    assert_eq!(fake.customer_keys(), [(Op::Put, "scope1".to_string())]);
}

#[tokio::test]
async fn validate_and_open_reject_the_same_settings() {
    for dialect in common::fake::DIALECTS {
        let fake = FakeStore::start(dialect).await.unwrap();
        config(&fake).validate().unwrap();
        for (key, bad) in [
            ("storage.bucket_name", BucketConfig { bucket: String::new(), ..config(&fake) }),
            ("storage.key_prefix", BucketConfig { key_prefix: "a b".into(), ..config(&fake) }),
            ("storage.endpoint", BucketConfig { allow_http: false, ..config(&fake) }),
            ("storage.class", BucketConfig { class: Some("GLACIER".into()), ..config(&fake) }),
        ] {
            let reason = bad.validate().unwrap_err().reason;
            assert!(reason.starts_with(key), "{reason}");
            assert_eq!(open(&bad).await.unwrap_err().reason, reason);
        }
    }
}

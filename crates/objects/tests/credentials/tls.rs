//! Which certificates of a store are trusted.

use netsy_fakestore::azure::{ACCOUNT, ACCOUNT_KEY};
use netsy_fakestore::{Dialect, FakeStore};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};

use super::{CHILD_AZURE, CHILD_GCS, Case};

type Identity = (Certificate, KeyPair);

fn params() -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// For 127.0.0.1 and marked as a CA, unless `change` says otherwise.
pub fn self_signed(change: fn(&mut CertificateParams)) -> Identity {
    let mut params = params();
    let key = KeyPair::generate().unwrap();
    change(&mut params);
    (params.self_signed(&key).unwrap(), key)
}

/// A store that presents `identity`, and a client whose bundle holds only `trusted`.
async fn case(dialect: Dialect, identity: &Identity, trusted: &Certificate) -> Case {
    let fake = FakeStore::start_tls(dialect, identity.0.der().to_vec(), identity.1.serialize_der()).await.unwrap();
    let case = Case::on(fake).file("bundle.pem", &trusted.pem());
    let bundle = case.path("bundle.pem");
    match dialect {
        Dialect::S3 => {
            case.env("AWS_CA_BUNDLE", bundle).env("AWS_ACCESS_KEY_ID", "AK").env("AWS_SECRET_ACCESS_KEY", "s")
        }
        Dialect::Gcs => case.env("SSL_CERT_FILE", bundle).env(CHILD_GCS, "1"),
        Dialect::Azure => case
            .env("SSL_CERT_FILE", bundle)
            .env(CHILD_AZURE, "1")
            .env("AZURE_STORAGE_ACCOUNT", ACCOUNT)
            .env("AZURE_STORAGE_KEY", ACCOUNT_KEY),
    }
}

pub async fn trusting(dialect: Dialect, identity: &Identity) -> Case {
    case(dialect, identity, &identity.0).await
}

#[tokio::test]
async fn a_self_signed_certificate_in_the_bundle_is_accepted() {
    for identity in [self_signed(|_| {}), self_signed(|params| params.is_ca = IsCa::ExplicitNoCa)] {
        for dialect in [Dialect::S3, Dialect::Azure] {
            trusting(dialect, &identity).await.run().await.unwrap();
        }
    }
}

#[tokio::test]
async fn an_issued_certificate_is_accepted_if_it_or_its_ca_is_in_the_bundle() {
    let (ca, ca_key) = self_signed(|_| {});
    let mut leaf = params();
    let key = KeyPair::generate().unwrap();
    leaf.is_ca = IsCa::NoCa;
    leaf.distinguished_name.push(DnType::CommonName, "store");
    let identity = (leaf.signed_by(&key, &Issuer::new(params(), ca_key)).unwrap(), key);
    for trusted in [&ca, &identity.0] {
        case(Dialect::S3, &identity, trusted).await.run().await.unwrap();
    }
}

#[tokio::test]
async fn a_certificate_in_the_bundle_needs_the_right_name_validity_and_purpose() {
    for (identity, expected) in [
        (self_signed(|params| params.subject_alt_names.clear()), "not valid for name"),
        (self_signed(|params| params.not_after = date_time_ymd(2001, 1, 1)), "Expired"),
        (self_signed(|params| params.not_before = date_time_ymd(3001, 1, 1)), "NotValidYet"),
        (
            self_signed(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]),
            "InvalidPurpose",
        ),
    ] {
        let error = trusting(Dialect::S3, &identity).await.run().await.unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[tokio::test]
async fn another_certificate_with_the_same_name_is_refused_with_the_remedy() {
    let error = case(Dialect::S3, &self_signed(|_| {}), &self_signed(|_| {}).0).await.run().await.unwrap_err();
    assert!(error.contains("not trusted") && error.contains("AWS_CA_BUNDLE"), "{error}");
}

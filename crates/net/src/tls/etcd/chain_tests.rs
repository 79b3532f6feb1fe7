//! The chain verifier on damaged certificates. `crates/peer/tests/etcd_certificates.rs` compares it with etcd.

use super::chain::Trust;
use super::host_name::covers;
use crate::tls::material::Use;
use crate::tls::presented::{common_name, parse};
use netsy_fuzz::Verdict;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SigningKey, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::asn1_rs::{Any, FromDer};

const LEAF: usize = 0;
const INTERMEDIATE: usize = 1;
const ROOT: usize = 2;

/// The last arcs of extensions below 2.5.29.
const KEY_USAGE: u8 = 15;
const ALTERNATIVE_NAMES: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const NAME_CONSTRAINTS: u8 = 30;
const POLICIES: u8 = 32;
const POLICY_MAPPINGS: u8 = 33;
const POLICY_CONSTRAINTS: u8 = 36;
const PURPOSES: u8 = 37;
const INHIBIT_ANY_POLICY: u8 = 54;

type Params = [CertificateParams; 3];
type Chain = [CertificateDer<'static>; 3];

/// Each makes a chain invalid.
const FAULTS: [fn(&mut Params); 7] = [
    |chain| chain[LEAF].not_after = date_time_ymd(2001, 1, 1),
    |chain| chain[LEAF].extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
    |chain| chain[INTERMEDIATE].is_ca = IsCa::ExplicitNoCa,
    |chain| chain[INTERMEDIATE].key_usages = vec![KeyUsagePurpose::DigitalSignature],
    |chain| chain[ROOT].is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
    |chain| extend(&mut chain[ROOT], NAME_CONSTRAINTS, &der(0x30, &der(0xa1, &subtree(0x82, b"prod.test")))),
    |chain| extend(&mut chain[ROOT], NAME_CONSTRAINTS, &der(0x30, &der(0xa0, &subtree(0x82, b"other.test")))),
];

fn der(identifier: u8, content: &[u8]) -> Vec<u8> {
    let length = u32::try_from(content.len()).unwrap().to_be_bytes();
    let significant: Vec<_> = length.into_iter().skip_while(|byte| *byte == 0).collect();
    match content.len() {
        ..0x80 => [&[identifier, length[3]], content].concat(),
        _ => [&[identifier, 0x80 + significant.len() as u8], &significant[..], content].concat(),
    }
}

fn subtree(kind: u8, base: &[u8]) -> Vec<u8> {
    der(0x30, &der(kind, base))
}

/// One of each kind, under which the leaf is neither excluded nor permitted.
fn other_subtrees() -> Vec<Vec<u8>> {
    vec![
        subtree(0x82, b".other.test"),
        subtree(0x81, b"user@other.test"),
        subtree(0x86, b"other.test"),
        subtree(0x87, &[11, 0, 0, 0, 255, 240, 0, 0]),
    ]
}

fn extend(params: &mut CertificateParams, arc: u8, value: &[u8]) {
    params.custom_extensions.push(CustomExtension::from_oid_content(&[2, 5, 29, arc.into()], value.to_vec()));
}

/// Fixed Ed25519 keys sign deterministically, so that a seed repeats a run.
fn key(place: usize) -> KeyPair {
    let prefix = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    KeyPair::try_from([&prefix[..], &[place as u8; 32]].concat()).unwrap()
}

fn issue(change: impl FnOnce(&mut Params)) -> Chain {
    let mut params = ["leaf", "intermediate", "root"].map(|name| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    });
    params[LEAF] = CertificateParams::new(["a.prod.test".to_owned(), "10.1.2.3".to_owned()]).unwrap();
    change(&mut params);
    [LEAF, INTERMEDIATE, ROOT].map(|place| {
        let above = ROOT.min(place + 1);
        params[place].signed_by(&key(place), &Issuer::from_params(&params[above], key(above))).unwrap().into()
    })
}

fn verify([leaf, intermediate, root]: &Chain) -> Result<(), rustls::Error> {
    Trust::new(vec![root.clone()])?.verify(leaf, std::slice::from_ref(intermediate), Use::Client, UnixTime::now())
}

fn signed_part(certificate: &CertificateDer<'_>) -> Vec<u8> {
    parse(certificate).unwrap().tbs_certificate.as_ref().to_vec()
}

/// The certificate with `part` as its signed part, and a genuine signature of the key at `signer`.
fn signed(part: &[u8], signer: usize) -> CertificateDer<'static> {
    let ed25519 = b"\x30\x05\x06\x03\x2b\x65\x70";
    let signature = der(0x03, &[&[0], &key(signer).sign(part).unwrap()[..]].concat());
    der(0x30, &[part, ed25519, &signature].concat()).into()
}

#[test]
fn fuzz_no_change_to_a_signed_certificate_is_admitted() {
    let genuine = issue(|_| {});
    verify(&genuine).unwrap();
    for place in [LEAF, INTERMEDIATE] {
        netsy_fuzz::run("certificates", &[genuine[place].to_vec()], 3_000, |input| {
            let mut chain = genuine.clone();
            chain[place] = input.to_vec().into();
            if verify(&chain).is_ok() {
                assert_eq!(signed_part(&chain[place]), signed_part(&genuine[place]));
            }
            let _ = common_name(&chain[place]);
            covers(&chain[place], "a.prod.test");
            Verdict::from(&parse(&chain[place]))
        });
    }
}

/// The CAs sign each mutant, so that it passes the check of the signature. An input is a place, an arc and a value.
#[test]
fn fuzz_no_extension_lifts_a_restriction() {
    let policy = der(0x06, &[0x2a, 3]);
    let mut values = vec![
        (KEY_USAGE, vec![3, 2, 1, 0x86]),
        (ALTERNATIVE_NAMES, der(0x30, &[der(0x82, b"*.test"), der(0x86, b"spiffe://a.test/x")].concat())),
        (BASIC_CONSTRAINTS, der(0x30, &[1, 1, 0xff, 2, 1, 5])),
        (POLICIES, der(0x30, &der(0x30, &policy))),
        (POLICY_MAPPINGS, der(0x30, &der(0x30, &policy.repeat(2)))),
        (POLICY_CONSTRAINTS, der(0x30, &[0x80, 1, 9, 0x81, 1, 0])),
        (PURPOSES, der(0x30, &der(0x06, b"\x2b\x06\x01\x05\x05\x07\x03\x02"))),
        (INHIBIT_ANY_POLICY, vec![2, 1, 0]),
        (NAME_CONSTRAINTS, der(0x30, &der(0xa0, &subtree(0x82, b"prod.test")))),
    ];
    values.push((NAME_CONSTRAINTS, der(0x30, &der(0xa1, &other_subtrees().concat()))));
    let inputs = |(arc, value): &(u8, Vec<u8>)| [0, 1, 2].map(|place| [&[place, *arc], &value[..]].concat());
    let corpus: Vec<_> = values.iter().flat_map(inputs).collect();

    let mut faults = FAULTS.iter().cycle();
    let report = netsy_fuzz::run("extensions", &corpus, 1_500, |input| {
        let [place, arc, value @ ..] = input else { return Verdict::Refused };
        let add = |chain: &mut Params| extend(&mut chain[usize::from(*place) % 3], *arc, value);
        let fault = faults.next().unwrap();
        let faulty = issue(|chain| {
            add(chain);
            fault(chain);
        });
        assert!(verify(&faulty).is_err());
        Verdict::from(&verify(&issue(add)))
    });
    assert!(report.accepted > 0, "no mutant passed the parser");
}

#[test]
fn fuzz_nothing_beside_an_exclusion_hides_it() {
    let admits = |lists: &[Vec<u8>]| {
        verify(&issue(|chain| extend(&mut chain[INTERMEDIATE], NAME_CONSTRAINTS, &der(0x30, &lists.concat()))))
    };
    let exclusions = [subtree(0x82, b"prod.test"), subtree(0x87, &[10, 0, 0, 0, 255, 0, 0, 0])];
    let mut exclusions = exclusions.iter().cycle();
    let mut corpus = other_subtrees();
    corpus.push(subtree(0x82, b"test"));
    let report = netsy_fuzz::run("name constraints", &corpus, 600, |other| {
        let exclusion = exclusions.next().unwrap();
        assert!(admits(&[der(0xa0, other), der(0xa1, exclusion)]).is_err());
        assert!(admits(&[der(0xa1, &[&exclusion[..], other].concat())]).is_err());
        assert!(admits(&[der(0xa0, &subtree(0x82, b"test")), der(0xa1, &[&exclusion[..], other].concat())]).is_err());
        Verdict::from(&admits(&[der(0xa1, other)]))
    });
    assert!(report.accepted > 0, "no mutant passed the parser");
}

#[test]
fn a_ca_whose_name_constraints_cannot_be_read_in_full_is_refused() {
    let valid = subtree(0x82, b"other.test");
    let permitted = der(0xa0, &subtree(0x82, b"prod.test"));
    let mut values = vec![
        der(0x30, &[]),
        der(0x30, &[der(0xa0, &[]), der(0xa1, &[])].concat()),
        der(0x30, &[der(0xa1, &valid), permitted.clone()].concat()),
        der(0x30, &[permitted.clone(), der(0xa1, &der(0x82, b"prod.test"))].concat()),
        der(0x30, &[permitted.clone(), der(0xa2, &valid)].concat()),
        [der(0x30, &permitted), der(0xa1, &valid)].concat(),
    ];
    let mut bases = vec![subtree(0x86, b"11.1.2.3"), der(0x30, &[])];
    for domain in ["other.test.", "other.test ", " other.test", "other..test", ".", "other\0.test", "öther.test"] {
        bases.extend([0x81, 0x82, 0x86].map(|kind| subtree(kind, domain.as_bytes())));
    }
    for mailbox in ["@other.test", "a@", "a@other.test.", "a b@other.test", "\"a\"@other.test", "a@b@other.test"] {
        bases.push(subtree(0x81, mailbox.as_bytes()));
    }
    for mask in [&[][..], &[8], &[0, 0, 0, 255], &[255, 0, 255, 0], &[255, 0xfd, 0, 0], &[255; 12]] {
        bases.push(subtree(0x87, &[&[11, 1, 2, 3], mask].concat()));
    }
    values.extend(bases.iter().map(|base| der(0x30, &der(0xa1, &[&valid[..], base].concat()))));

    for place in [INTERMEDIATE, ROOT] {
        let verify_with = |value: &[u8]| verify(&issue(|chain| extend(&mut chain[place], NAME_CONSTRAINTS, value)));
        verify_with(&der(0x30, &[permitted.clone(), der(0xa1, &other_subtrees().concat())].concat())).unwrap();
        for value in &values {
            let error = format!("{:?}", verify_with(value).expect_err(&format!("{value:02x?}")));
            assert!(error.contains("name constraints that cannot be read"), "{value:02x?}: {error}");
        }
    }
}

#[test]
fn a_trusted_ca_may_have_any_version_and_unique_ids() {
    let mut chain = issue(|_| {});
    let part = signed_part(&chain[ROOT]);
    let mut rest = Any::from_der(&part).unwrap().1.data;
    let mut fields = vec![];
    while let Ok((after, _)) = Any::from_der(rest) {
        fields.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    let [version_3, common @ .., extensions] = &fields[..] else { panic!("too few fields") };
    let common = common.concat();
    let version_2 = der(0xa0, &[2, 1, 1]);
    let unique_ids = [der(0x81, &[0, 1]), der(0x82, &[0, 2])].concat();
    for fields in [
        [&common[..]].concat(),
        [&version_2[..], &common].concat(),
        [&version_2[..], &common, &unique_ids].concat(),
        [*version_3, &common, &unique_ids, *extensions].concat(),
    ] {
        chain[ROOT] = signed(&der(0x30, &fields), ROOT);
        verify(&chain).unwrap();
        let trust = Trust::new(vec![chain[ROOT].clone()]).unwrap();
        assert_eq!(trust.subjects()[0].as_ref(), parse(&chain[INTERMEDIATE]).unwrap().issuer().as_raw());
    }
}

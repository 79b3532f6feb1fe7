use super::cluster::{self, Cluster, Sources};
use super::flags::{self, Flags, Request};
use super::member::Member;
use super::security::{self, TlsPlan};
use super::{catalog, check_unsupported, config_file};
use netsy_etcd_files::{EtcdDirectory, EtcdPaths};
use netsy_fuzz::Verdict;
use netsy_net::tls::Allowed;
use netsy_objects::Provider;
use std::path::Path;
use std::time::Duration;

const KUBEADM: &str = "--advertise-client-urls=https://10.0.0.1:2379 --cert-file=server.crt --client-cert-auth=true \
    --data-dir=/var/lib/etcd --feature-gates=InitialCorruptCheck=true --initial-advertise-peer-urls=https://10.0.0.1:2380 \
    --initial-cluster=cp1=https://10.0.0.1:2380 --key-file=server.key \
    --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379 --listen-metrics-urls=http://127.0.0.1:2381 \
    --listen-peer-urls=https://10.0.0.1:2380 --name=cp1 --peer-cert-file=peer.crt --peer-client-cert-auth=true \
    --peer-key-file=peer.key --peer-trusted-ca-file=ca.crt --snapshot-count=10000 --trusted-ca-file=ca.crt \
    --watch-progress-notify-interval=5s";

const YAML: &str = "
name: 007
data-dir:
discovery:
discovery-fallback: 'proxy'
proxy: 'off'
quota-backend-bytes: 8.589934592e+09
watch-progress-notify-interval: 5000000000
auto-compaction-retention: \"1\"
listen-peer-urls: https://127.0.0.1:2380
log-outputs: [stderr]
cipher-suites:
  - TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
  - TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
client-transport-security:
  auto-tls: false
peer-transport-security:
  cert-file: &pem peer.pem
  key-file: *pem
  trusted-ca-file: ca.crt
  allowed-cn: [etcd peer, other]
socket-options:
  reuse-address: true
";

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

fn parse(line: &str) -> anyhow::Result<Flags> {
    match flags::parse(&words(line))? {
        Request::Run(flags) => Ok(flags),
        other => anyhow::bail!("{other:?}"),
    }
}

#[derive(Debug)]
struct Settings {
    member: Member,
    cluster: Cluster,
    peer_tls: Option<TlsPlan>,
    warnings: Vec<String>,
}

fn settings_with(flags: &Flags, sources: &Sources) -> anyhow::Result<Settings> {
    let mut warnings = vec![];
    check_unsupported(flags, &mut warnings)?;
    let member = Member::new(flags)?;
    let cluster = Cluster::new(flags, &member, sources, &mut warnings)?;
    TlsPlan::for_clients(flags, &member, &mut warnings)?;
    security::auth_options(flags, &mut warnings)?;
    let peer_tls = TlsPlan::for_peers(flags, &member, &mut warnings)?;
    Ok(Settings { member, cluster, peer_tls, warnings })
}

fn settings(line: &str) -> anyhow::Result<Settings> {
    settings_with(&parse(line)?, &Sources::default())
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: anyhow::Result<T>, expected: &str) {
    let error = format!("{:#}", result.expect_err(expected));
    assert!(error.contains(expected), "{error}");
}

#[test]
fn every_flag_is_listed_once() {
    let mut names: Vec<_> = catalog::all().map(|flag| flag.name).collect();
    names.sort_unstable();
    assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "{names:?}");
}

#[test]
fn arguments_follow_gos_syntax() {
    let flags =
        parse("-name a --name -b -auto-tls --pre-vote=F --experimental-watch-progress-notify-interval 5s --").unwrap();
    assert_eq!(flags.text("name"), Some("-b"));
    assert!(flags.is_true("auto-tls") && flags.is_false("pre-vote"));
    assert_eq!(flags.duration("watch-progress-notify-interval"), Some(Duration::from_secs(5)));
    assert_refused(parse("--auto-tls false"), "\"false\" is not a flag");
    assert_refused(parse("--trusted-ca-fil=a"), "nearest known one is --trusted-ca-file");
    assert_refused(parse("--snapshot-count=many"), "--snapshot-count: \"many\"");
    assert_refused(parse("--name"), "has no value");
    assert_refused(parse("grpc-proxy start"), "keep etcd's own binary");
    assert!(matches!(flags::parse(&words("--name a -version")), Ok(Request::Version)));
}

#[test]
fn variables_fill_in_flags_and_must_agree_with_them() {
    let complete = |variables: &[(&str, &str)], warnings: &mut Vec<String>| {
        let variables: Vec<_> = variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        parse("--name a").unwrap().complete(&variables, warnings)
    };
    let mut warnings = vec![];
    let variables =
        [("ETCD_NAME", "a"), ("ETCD_DATA_DIR", "d"), ("ETCD_SERVICE_HOST", "h"), ("ETCD_CORS", ""), ("ETCD_NAM", "x")];
    assert_eq!(complete(&variables, &mut warnings).unwrap().text("data-dir"), Some("d"));
    assert!(matches!(&warnings[..], [warning] if warning.contains("ETCD_NAM ")), "{warnings:?}");
    assert_refused(complete(&[("ETCD_NAME", "b")], &mut warnings), "ETCD_NAME and --name");
}

#[test]
fn the_shorter_warning_duration_is_the_threshold_for_slow_requests() {
    let millis = |line: &str| settings(line).unwrap().cluster.config.slow_request_threshold.as_millis();
    assert_eq!(millis("--warning-apply-duration 0s"), 300);
    assert_eq!(millis("--experimental-warning-apply-duration 2s"), 2_000);
    assert_eq!(millis("--warning-apply-duration 2s --warning-unary-request-duration 50ms"), 50);
}

#[test]
fn a_configuration_file_sets_flags() {
    let flags = config_file::parse(YAML, &mut vec![]).unwrap();
    let Settings { member, cluster, peer_tls, .. } = settings_with(&flags, &Sources::default()).unwrap();
    assert_eq!((member.name.as_str(), member.data_dir.as_path()), ("007", Path::new("007.etcd")));
    assert_eq!(cluster.config.db_bytes_max, 8 << 30);
    assert_eq!(cluster.config.watch_progress_interval, Duration::from_secs(5));
    assert_eq!(cluster.config.compaction_retention, Duration::from_secs(3600));
    let tls = peer_tls.unwrap().config;
    assert_eq!(tls.server.key, Path::new("peer.pem"));
    assert_eq!(tls.allowed, Allowed::CommonNames(vec!["etcd peer".into(), "other".into()]));
    assert_eq!(flags.without_effect(), ["socket-reuse-address", "discovery-fallback"]);
}

#[test]
fn every_spelling_of_a_setting_that_etcd_reads_gives_the_same_flags() {
    let numbers = ["4096", "+4096", "4_096", "4096.0", "4.096e+3", "0x1000", "0o10000", "010000", "0b1000000000000"];
    let layouts =
        ["PAIR", "---\nPAIR\r\n", "{PAIR}", "<<: {PAIR}", "a: &a\n  PAIR\n<<: *a", "é: &a {PAIR}\n<<: [{}, *a]"];
    for flag in catalog::all() {
        let (plain, values) = match flag.kind {
            catalog::Kind::Bool => ("true", &["true", "True", "yes", "ON", "y"][..]),
            catalog::Kind::Number | catalog::Kind::Duration => ("4096", &numbers[..]),
            catalog::Kind::Text => ("text", &["text", "'text'", "\"text\""][..]),
        };
        let expected = config_file::parse(&format!("{}: {plain}", flag.name), &mut vec![]).unwrap();
        assert_ne!(expected, Flags::default());
        for (n, value) in values.iter().enumerate() {
            for (m, layout) in layouts.iter().enumerate() {
                let key = if (n + m) % 2 == 0 { flag.name.to_uppercase() } else { flag.name.to_owned() };
                let text = layout.replace("PAIR", &format!("{key}:{}{value}", [" ", "\t", "\t\t"][(n + m) % 3]));
                let found = config_file::parse(&text, &mut vec![]).unwrap_or_else(|e| panic!("{text:?}: {e:#}"));
                assert_eq!(found, expected, "{text:?}");
            }
        }
    }
}

#[test]
fn the_later_of_a_key_and_a_merge_wins() {
    for text in ["name: a\n<<: {name: b}", "<<: {name: a}\nname: b", "<<: [{name: b}, {name: a}]"] {
        assert_eq!(config_file::parse(text, &mut vec![]).unwrap().text("name"), Some("b"), "{text}");
    }
    let text = "Client-Transport-Security: &s {Allowed-CN: [a]}\npeer-transport-security: {<<: *s}";
    assert_eq!(config_file::parse(text, &mut vec![]).unwrap().list("peer-cert-allowed-cn"), ["a"]);
}

#[test]
fn a_malformed_configuration_file_is_refused() {
    for (text, expected) in [
        ("peer-transport-security:\n  trusted-ca: x", "peer-transport-security.trusted-ca: unknown key"),
        ("peer-transport-security:\n  ca-file: x", "peer-transport-security.ca-file: unknown key"),
        ("client-transport-securty:\n  cert-file: x", "may be a security setting"),
        ("trusted_ca_file: x", "may be a security setting"),
        ("bcrypt-cots: 12", "may be a security setting"),
        ("name: a\nname: b", "given twice"),
        ("name: a\nName: b", "given twice"),
        ("<<: a", "takes a mapping"),
        ("name: {a: b}", "is a mapping"),
        ("name: a\n---\nname: b", "several YAML documents"),
        ("name: &a [*a]", "alias"),
        ("name: 'a", "not valid YAML"),
        (&"- ".repeat(100_000), "nested"),
    ] {
        assert_refused(config_file::parse(text, &mut vec![]), expected);
    }
}

#[test]
fn harmless_settings_that_etcd_starts_with_get_a_warning() {
    for (text, warning) in [
        ("snapshot-cout: 5", "\"snapshot-cout\" is unknown"),
        ("client-transport-security:\n  ca-file:", "\"client-transport-security.ca-file\" is unknown"),
        ("listen-client-urls: http://127.0.0.1:1", "advertise-client-urls is not set"),
        ("max-request-bytes: 104857600", "requests above 67108864 bytes are refused"),
        ("auto-compaction-mode: revision\nauto-compaction-retention: 5m", "keeps 300000000000 revisions"),
        ("auth-token: simple,ttl=5m", "the option \"ttl\" has no effect"),
        ("bcrypt-cost: 0", "--bcrypt-cost 0 is out of range: use 4 to 31; using 10"),
        ("enable-pprof: true", "/debug/pprof is not served"),
        ("enable-log-rotation: true", "use logrotate"),
    ] {
        let mut warnings = vec![];
        let flags = config_file::parse(text, &mut warnings).unwrap();
        warnings.extend(settings_with(&flags, &Sources::default()).unwrap().warnings);
        assert!(matches!(&warnings[..], [only] if only.contains(warning)), "{warnings:?}");
    }
    let text = "max-txn-ops: ''\npeer-transport-security: {peer-client-cert-auth: true}";
    assert!(config_file::parse(text, &mut vec![]).unwrap().is_true("peer-client-cert-auth"));
}

#[test]
fn unknown_and_empty_jwt_options_are_dropped() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "secret").unwrap();
    let with = |options| settings(&format!("--auth-token jwt,priv-key={},{options}", secret.path().display()));
    let warnings = with("sign-method=HS256,pub-key=,ttl=,issuer=me").unwrap().warnings;
    assert!(matches!(&warnings[..], [only] if only.contains("the option \"issuer\" has no effect")), "{warnings:?}");
    assert_refused(with("sign-methd=HS256"), "sign-method=: use");
    assert_refused(with("sign-method=HS256,issuer"), "\"issuer\" is not one of");
    assert_refused(settings("--auth-token priv-key=file"), "use `simple` or `jwt");
}

#[test]
fn connection_flags_reach_the_listeners() {
    let flags =
        parse("--grpc-keepalive-min-time 500ms --grpc-keepalive-interval 1m --max-concurrent-streams 7").unwrap();
    let http2 = super::endpoints::shared(&flags, &Member::new(&flags).unwrap(), &mut vec![]).unwrap().http2;
    let intervals = [http2.client_ping_interval_min, http2.ping_after, http2.ping_timeout];
    assert_eq!(
        (intervals, http2.streams_max),
        ([Some(500), Some(60_000), None].map(|ms| ms.map(Duration::from_millis)), Some(7))
    );
    assert_eq!(flags.without_effect(), [""; 0]);
}

#[test]
fn a_configuration_file_never_hides_a_security_flag() {
    let replace = |line, warnings: &mut Vec<String>| {
        parse(line).unwrap().replace_with(
            config_file::parse(YAML, &mut vec![]).unwrap(),
            Path::new("etcd.yaml"),
            warnings,
        )
    };
    let mut warnings = vec![];
    assert_eq!(replace("--name x --peer-trusted-ca-file ca.crt", &mut warnings).unwrap().text("name"), Some("007"));
    assert!(matches!(&warnings[..], [warning] if warning.ends_with("ignoring --name")), "{warnings:?}");
    assert_refused(replace("--client-cert-auth", &mut warnings), "--client-cert-auth would be ignored");
}

#[test]
fn kubeadms_flags_give_etcds_defaults() {
    let Settings { cluster, warnings, .. } = settings(KUBEADM).unwrap();
    assert_eq!(warnings, [""; 0]);
    assert_eq!(parse(KUBEADM).unwrap().without_effect(), ["snapshot-count", "feature-gates"]);
    let config = &cluster.config;
    assert_eq!((config.cluster_id.as_str(), config.copies_min, config.db_bytes_max), ("etcd-cluster", 1, 2 << 30));
    assert!(config.compaction_interval.is_zero() && config.keys.deregistration_timeout.is_zero());
    assert!(cluster.uses_local_store && config.storage.path == Path::new("/var/lib/etcd/store"));
}

#[test]
fn a_security_flag_that_cannot_be_enforced_is_refused() {
    let client = "--listen-client-urls https://127.0.0.1:1 --advertise-client-urls https://127.0.0.1:1";
    let peer = "--listen-peer-urls https://127.0.0.1:2 --peer-auto-tls";
    for (line, expected) in [
        ("--client-cert-auth".to_owned(), "no client URL uses TLS"),
        ("--peer-cert-file a --peer-key-file b".to_owned(), "no peer URL uses TLS"),
        ("--listen-metrics-urls https://127.0.0.1:3".to_owned(), "has no certificate"),
        ("--cipher-suites FAST".to_owned(), "\"FAST\" is not a cipher suite"),
        ("--tls-min-version TLS1.1".to_owned(), "--tls-min-version"),
        (format!("{client} --cert-file a"), "only one of --cert-file and --key-file"),
        (format!("{client} --auto-tls --client-cert-auth"), "--client-cert-auth cannot be enforced without a CA"),
        (format!("{client} --auto-tls --client-crl-file a"), "--client-crl-file cannot be enforced without a CA"),
        (format!("{peer} --peer-cert-allowed-cn a"), "--peer-cert-allowed-cn cannot be enforced without a CA"),
        (format!("{peer} --peer-trusted-ca-file a"), "would refuse the certificates"),
        (format!("{peer} --peer-cert-allowed-cn a --peer-cert-allowed-hostname b"), "exclude each other"),
    ] {
        assert_refused(settings(&line), expected);
    }
}

#[test]
fn an_unauthenticated_peer_port_is_reported_unless_it_is_local() {
    assert_eq!(settings("").unwrap().warnings, [""; 0]);
    let warnings = settings("--listen-peer-urls http://10.0.0.1:2380").unwrap().warnings;
    assert!(matches!(&warnings[..], [warning] if warning.contains("not encrypted")), "{warnings:?}");
}

#[test]
fn unsupported_ways_to_form_a_cluster_are_refused() {
    for (line, expected) in [
        ("--force-new-cluster", "netsy recover"),
        ("--discovery-srv example.org", "--initial-cluster"),
        ("--initial-cluster default=http://a:1,b=http://b:1", "has 2 members and NETSY_STORAGE_URL is not set"),
        ("--initial-cluster-state existing", "cannot be joined"),
        ("--initial-cluster a=http://a:1,b=http://a:1", "both have"),
        ("--listen-peer-urls http://example.org:2380", "has a host name"),
        ("--listen-client-urls http://127.0.0.1:1", "--advertise-client-urls"),
    ] {
        assert_refused(settings(line), expected);
    }
}

#[test]
fn flags_override_the_cluster_file_and_that_the_defaults() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("cluster.jsonc");
    let text =
        r#"{ "cluster_id": "prod", "storage.region": "r", "limits": { "txn_ops_max": 7, "db_bytes_max": "1Gi" } }"#;
    std::fs::write(&file, text).unwrap();
    let flags = parse("--max-txn-ops 9 --initial-cluster default=http://a:1,B=http://b:1").unwrap();
    let with =
        |url: &str| settings_with(&flags, &Sources { storage_url: Some(url.into()), cluster_file: Some(file.clone()) });
    let config = with("s3://bucket/a/b/").unwrap().cluster.config;
    assert_eq!((config.cluster_id.as_str(), config.txn_ops_max, config.db_bytes_max), ("prod", 9, 1 << 30));
    assert_eq!((config.storage.provider, config.copies_min), (Provider::S3, 2));
    assert_eq!((config.storage.bucket.as_str(), config.storage.key_prefix.as_str()), ("bucket", "a/b"));
    assert_refused(with("bucket"), "is not a storage URL");
    assert!(!format!("{:#}", with("s3://key:secret@bucket").unwrap_err()).contains("secret"));
    std::fs::write(&file, r#"{ "storage": { "bucket_name": "other" } }"#).unwrap();
    assert_refused(with("s3://bucket"), "contradicts storage.bucket_name");
}

#[test]
fn compaction_follows_the_mode() {
    let of = |line| {
        let Cluster { config, revisions_kept, .. } = settings(line).unwrap().cluster;
        (config.compaction_interval.as_secs(), config.compaction_retention.as_secs(), revisions_kept)
    };
    assert_eq!(of("--auto-compaction-retention 8"), (3600, 8 * 3600, None));
    assert_eq!(of("--auto-compaction-retention 5m"), (300, 300, None));
    assert_eq!(of("--auto-compaction-retention 0"), (0, 0, None));
    assert_eq!(of("--auto-compaction-mode revision --auto-compaction-retention 1000"), (0, 0, Some(1000)));
}

#[test]
fn any_token_gives_a_valid_and_stable_cluster_id() {
    assert_eq!(cluster::cluster_id("etcd-cluster-1"), "etcd-cluster-1");
    assert_eq!(cluster::cluster_id("A"), "a-af63fc4c860222ec");
    for token in ["K8s_etcd", "_", "ü", &"x".repeat(100)] {
        netsy_api::ids::check_name("cluster id", &cluster::cluster_id(token)).unwrap();
    }
}

#[test]
fn etcds_data_is_never_replaced_by_an_empty_cluster() {
    for (flag, file) in [("--data-dir", "member/snap/db"), ("--data-dir", "member/wal/0.wal"), ("--wal-dir", "0.wal")] {
        let directory = tempfile::tempdir().unwrap();
        let Settings { member, .. } = settings(&format!("{flag} {}", directory.path().display())).unwrap();
        let paths = EtcdPaths::new(&member.data_dir, member.wal_dir.as_deref());
        let file = directory.path().join(file);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        assert!(!paths.has_data().unwrap(), "only empty directories");
        std::fs::write(file, "").unwrap();
        assert!(paths.has_data().unwrap() && EtcdDirectory::open(&paths, &Default::default()).is_err());
    }
}

#[test]
fn fuzz_etcd_flags() {
    let corpus = [KUBEADM, "-name a --auto-compaction-retention 1h --listen-peer-urls unixs://a:1 --peer-auto-tls"];
    netsy_fuzz::run("etcd flags", &corpus.map(Vec::from), 3_000, |input| {
        Verdict::from(&settings(&String::from_utf8_lossy(input)))
    });
}

#[test]
fn fuzz_etcd_config_file() {
    netsy_fuzz::run("etcd configuration file", &[YAML.into()], 3_000, |input| {
        let flags = config_file::parse(&String::from_utf8_lossy(input), &mut vec![]);
        Verdict::from(&flags.and_then(|flags| settings_with(&flags, &Sources::default())))
    });
}

#[test]
fn the_heartbeat_interval_and_election_timeout_take_effect() {
    let timing = |line: &str| {
        let keys = settings(line).unwrap().cluster.config.keys;
        (keys.heartbeat_interval.as_millis(), keys.degradation_count)
    };
    assert_eq!(timing(""), (100, 10));
    assert_eq!(timing("--heartbeat-interval=100"), (100, 10));
    assert_eq!(timing("--heartbeat-interval=100 --election-timeout=2500"), (100, 25));
    assert_eq!(timing("--election-timeout=600"), (100, 6));
    assert_eq!(timing("--heartbeat-interval=500 --election-timeout=600"), (300, 2));
    assert_eq!(timing("--heartbeat-interval=1000 --election-timeout=10000"), (500, 20));
    assert_eq!(timing("--heartbeat-interval=0 --election-timeout=0"), (10, 2));
}

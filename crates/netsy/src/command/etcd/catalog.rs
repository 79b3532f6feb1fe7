//! The flags of etcd 3.5 to 3.7, and what each does here.

use Kind::{Bool, Duration, Number, Text};

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Bool,
    Number,
    Duration,
    Text,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Member,
    Cluster,
    /// Enforced or refused, never ignored.
    Security,
    Logging,
    /// Has a meaning that netsy lacks: setting it is an error or a warning.
    Unsupported,
    /// Tunes a part of etcd that netsy does not have.
    Tuning,
}

#[derive(Clone, Copy, Debug)]
pub struct Flag {
    pub name: &'static str,
    pub kind: Kind,
    pub group: Group,
    pub help: &'static str,
}

type Described = (&'static str, Kind, &'static str);

const MEMBER: &[Described] = &[
    ("config-file", Text, "YAML file that replaces all other flags and ETCD_* variables"),
    ("name", Text, "Member name [default]"),
    ("data-dir", Text, "Directory of the local database [NAME.etcd]"),
    ("listen-client-urls", Text, "Listen URLs for clients [http://localhost:2379]"),
    ("listen-client-http-urls", Text, "Listen URLs for HTTP; the client URLs then serve only gRPC"),
    ("listen-metrics-urls", Text, "Additional listen URLs for metrics and health checks"),
    ("metrics", Text, "RPC latency histograms: basic has none, extensive has all [all but Lock and Campaign]"),
    ("listen-peer-urls", Text, "Listen URLs for peers [http://localhost:2380]"),
    ("advertise-client-urls", Text, "Client URLs in the member list [http://localhost:2379]"),
    ("enable-grpc-gateway", Bool, "Serve the JSON gateway [true]"),
    ("quota-backend-bytes", Number, "Database size that raises NOSPACE; negative is unlimited [2 GiB]"),
    ("max-request-bytes", Number, "Largest write request [1572864]"),
    ("max-txn-ops", Number, "Most operations in a transaction [128]"),
    ("auto-compaction-mode", Text, "periodic or revision [periodic]"),
    ("auto-compaction-retention", Text, "Hours, a duration, or a number of revisions; 0 is off [0]"),
    ("watch-progress-notify-interval", Duration, "Time between watch progress notifications [10m]"),
    ("grpc-keepalive-min-time", Duration, "Shortest interval at which a client may ping [5s]"),
    ("grpc-keepalive-interval", Duration, "Idle time after which a client is pinged; 0 is never [2h]"),
    ("grpc-keepalive-timeout", Duration, "Ping timeout after which it is disconnected; 0 is never [20s]"),
    ("max-concurrent-streams", Number, "Most streams that a client may have open on one connection"),
    ("version", Bool, "Print the version and exit"),
];

const CLUSTER: &[Described] = &[
    ("heartbeat-interval", Number, "Milliseconds between the leader's heartbeats [100]"),
    ("election-timeout", Number, "Milliseconds without a heartbeat after which the leader is replaced [1000]"),
    ("initial-advertise-peer-urls", Text, "Peer URLs in the member list [http://localhost:2380]"),
    ("initial-cluster", Text, "NAME=URL of every member [this member alone]"),
    ("initial-cluster-state", Text, "new, or existing to join after `etcdctl member add` [new]"),
    ("initial-cluster-token", Text, "Names a new cluster [etcd-cluster]"),
    ("strict-reconfig-check", Bool, "Refuse membership changes that would lose the quorum [true]"),
    ("max-learners", Number, "Most learners that the cluster may have [unlimited]"),
];

const SECURITY: &[Described] = &[
    ("cert-file", Text, "Certificate for clients' connections"),
    ("key-file", Text, "Key of --cert-file"),
    ("trusted-ca-file", Text, "Require clients to present a certificate of this CA"),
    ("client-cert-auth", Bool, "Use a client certificate's common name as the user name"),
    ("client-crl-file", Text, "Revoked client certificates"),
    ("client-cert-allowed-cn", Text, "Common names that clients may have"),
    ("client-cert-allowed-hostname", Text, "Host names, of which a client's certificate must cover one"),
    ("client-cert-file", Text, "Only validated: a member never connects to its own client port"),
    ("client-key-file", Text, "Key of --client-cert-file"),
    ("auto-tls", Bool, "Use a self-signed certificate for clients' connections"),
    ("peer-cert-file", Text, "Certificate for peer connections"),
    ("peer-key-file", Text, "Key of --peer-cert-file"),
    ("peer-trusted-ca-file", Text, "Require peers to present a certificate of this CA"),
    ("peer-client-cert-auth", Bool, "Refuse to start without --peer-trusted-ca-file"),
    ("peer-crl-file", Text, "Revoked peer certificates"),
    ("peer-cert-allowed-cn", Text, "Common names that peers may have"),
    ("peer-cert-allowed-hostname", Text, "Host names, of which a peer's certificate must cover one"),
    ("peer-client-cert-file", Text, "Certificate for outgoing peer connections [--peer-cert-file]"),
    ("peer-client-key-file", Text, "Key of --peer-client-cert-file"),
    ("peer-skip-client-san-verification", Bool, "Accept peers from addresses that their certificates do not name"),
    ("peer-auto-tls", Bool, "Use a self-signed certificate for peer connections"),
    ("self-signed-cert-validity", Number, "Years for which a self-signed certificate is valid [1]"),
    ("cipher-suites", Text, "Allowed cipher suites"),
    ("tls-min-version", Text, "TLS1.2 or TLS1.3 [TLS1.2]"),
    ("tls-max-version", Text, "TLS1.2 or TLS1.3 [TLS1.3]"),
    ("cors", Text, "Origins that may use the JSON gateway; * allows all [none]"),
    ("host-whitelist", Text, "Host names for HTTP without auth or certificate [*]"),
    ("auth-token", Text, "simple, or jwt with its options [simple]"),
    ("auth-token-ttl", Number, "Seconds for which a simple token is valid [300]"),
    ("bcrypt-cost", Number, "Cost of password hashes [10]"),
];

const LOGGING: &[Described] = &[
    ("log-level", Text, "debug, info, warn, error, panic or fatal [info]"),
    ("log-format", Text, "json or console [json]"),
    ("log-outputs", Text, "stderr, stdout or file paths [stderr]"),
    ("warning-unary-request-duration", Duration, "Log requests that take longer [300ms]"),
    ("warning-apply-duration", Duration, "The same; if both are set, the shorter applies"),
];

const UNSUPPORTED: &[Described] = &[
    ("force-new-cluster", Bool, "Refused: use `netsy recover`"),
    ("discovery", Text, "Refused: use --initial-cluster"),
    ("discovery-srv", Text, "Refused: use --initial-cluster"),
    ("discovery-token", Text, "Refused: use --initial-cluster"),
    ("discovery-endpoints", Text, "Refused: use --initial-cluster"),
    ("proxy", Text, "Refused unless off"),
    ("enable-v2", Bool, "Warns: only the v3 API is served"),
    ("enable-distributed-tracing", Bool, "Warns: set OTEL_EXPORTER_OTLP_ENDPOINT"),
    ("enable-pprof", Bool, "Warns: /debug/pprof is not served"),
    ("enable-log-rotation", Bool, "Warns: use logrotate with copytruncate"),
];

const TUNING: &[(Kind, &str)] = &[
    (
        Bool,
        "compact-hash-check-enabled discovery-insecure-skip-tls-verify discovery-insecure-transport \
         enable-lease-checkpoint enable-lease-checkpoint-persist initial-corrupt-check \
         initial-election-tick-advance memory-mlock pre-vote socket-reuse-address socket-reuse-port \
         stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer unsafe-no-fsync",
    ),
    (
        Number,
        "backend-batch-limit bootstrap-defrag-threshold-megabytes compaction-batch-limit \
         distributed-tracing-sampling-rate \
         max-snapshots max-wals proxy-dial-timeout proxy-failure-wait proxy-read-timeout proxy-refresh-interval \
         proxy-write-timeout snapshot-catchup-entries snapshot-count",
    ),
    (
        Duration,
        "backend-batch-interval compact-hash-check-time compaction-sleep-interval corrupt-check-time \
         discovery-dial-timeout discovery-keepalive-time discovery-keepalive-timeout discovery-request-timeout \
         downgrade-check-time raft-read-timeout \
         raft-write-timeout",
    ),
    (
        Text,
        "backend-bbolt-freelist-type discovery-cacert discovery-cert discovery-fallback discovery-key \
         discovery-password discovery-proxy discovery-srv-name discovery-user distributed-tracing-address \
         distributed-tracing-instance-id distributed-tracing-service-name enable-v2v3 feature-gates \
         log-rotation-config-json logger v2-deprecation wal-dir",
    ),
    // Left over from etcd 3.4 in many configuration files.
    (Bool, "debug"),
    (Text, "log-package-levels"),
];

pub fn all() -> impl Iterator<Item = Flag> {
    let groups = [
        (Group::Member, MEMBER),
        (Group::Cluster, CLUSTER),
        (Group::Security, SECURITY),
        (Group::Logging, LOGGING),
        (Group::Unsupported, UNSUPPORTED),
    ];
    let described = groups
        .into_iter()
        .flat_map(|(group, flags)| flags.iter().map(move |&(name, kind, help)| Flag { name, kind, group, help }));
    let tuning = TUNING.iter().flat_map(|&(kind, names)| {
        names.split_whitespace().map(move |name| Flag { name, kind, group: Group::Tuning, help: "" })
    });
    described.chain(tuning)
}

/// Many flags had the prefix `experimental-` in earlier releases, so it is accepted on all of them.
pub fn find(name: &str) -> Option<Flag> {
    let name = match name.strip_prefix("experimental-").unwrap_or(name) {
        "snapshot-catch-up-entries" => "snapshot-catchup-entries",
        "log-output" => "log-outputs",
        name => name,
    };
    all().find(|flag| flag.name == name)
}

/// The flag that `name` is most likely a misspelling of.
pub fn nearest(name: &str) -> &'static str {
    let name: String = name.trim_start_matches("experimental-").chars().take(64).collect();
    all().map(|flag| flag.name).min_by_key(|known| strsim::levenshtein(known, &name)).unwrap_or_default()
}

pub fn help() -> String {
    let mut text = "Start a member with etcd's flags, ETCD_* variables or configuration file.\n\n\
        Usage: netsy etcd [FLAGS]\n       etcd [FLAGS]\n\n\
        Variables:\n\
        \x20 NETSY_STORAGE_URL  s3://BUCKET/PREFIX, gs://, az:// or file:///PATH; required for several members\n\
        \x20 NETSY_CONFIG       Cluster file with further settings\n\
        \x20 ETCD_*             Each flag, such as ETCD_DATA_DIR for --data-dir\n"
        .to_owned();
    for group in [Group::Member, Group::Cluster, Group::Security, Group::Logging, Group::Unsupported] {
        text += &format!("\n{group:?}:\n");
        for Flag { name, help, .. } in all().filter(|flag| flag.group == group) {
            text += &format!("  --{name:<34} {help}\n");
        }
    }
    text += "\nAccepted without effect:\n";
    let mut tuning: Vec<_> = all().filter(|flag| flag.group == Group::Tuning).map(|flag| flag.name).collect();
    tuning.sort_unstable();
    for names in tuning.chunks(3) {
        text += &format!("  --{}\n", names.join(" --"));
    }
    text
}

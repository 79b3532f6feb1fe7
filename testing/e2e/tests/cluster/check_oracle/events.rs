//! The faults and harmless events that a seed draws from. Only the drill decides what was harmful.

use super::cluster::Cluster;
use super::setup::{CLUSTER_ID, HOST, MEMBERS, VALID_UNTIL, file, name, tokens};
use super::step::Step;
use crate::cluster::etcd_mode::pki::Ca;
use netsy_e2e::ports::free_address;
use netsy_e2e::random::Random;
use netsy_fakestore::Op;
use std::path::PathBuf;
use std::{fmt, fs};

const OTHER_WRAPPING_KEY: &str = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=";
const OTHER_HOST: &str = "127.0.0.2";
const GARBAGE: &str = "{ garbled";

/// Events take place in this order, so that the check can be seen to recover before a fault is added.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Nature {
    Restart,
    /// A fault that is undone before the verdict.
    Repaired,
    Harmless,
    Fault,
}

#[derive(Clone)]
pub struct Event {
    pub nature: Nature,
    pub member: usize,
    kind: String,
    /// The file or setting, if the kind applies to several.
    subject: String,
    pub steps: Vec<Step>,
}

impl Event {
    /// The row in which a sweep counts it.
    pub fn label(&self) -> String {
        match self.nature {
            Nature::Fault => format!("fault: {}", self.kind),
            Nature::Repaired => "harmless: fault repaired".to_owned(),
            Nature::Restart | Nature::Harmless => format!("harmless: {}", self.kind),
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        let mut paths = self.steps.iter().filter_map(Step::path);
        paths.any(|own| {
            other.steps.iter().filter_map(Step::path).any(|path| path.starts_with(own) || own.starts_with(path))
        })
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = if self.subject.is_empty() { String::new() } else { format!(" ({})", self.subject) };
        let repair = if self.nature == Nature::Repaired { " and repaired" } else { "" };
        write!(f, "{}: {}{subject}{repair}", name(self.member), self.kind)
    }
}

/// Half of the seeds get one to three faults and at most one harmless event. The others get only harmless events.
pub fn draw(cluster: &Cluster, random: &mut Random) -> Vec<Event> {
    // A single event is the most telling, because one noticed fault hides the others.
    let count = [1, 1, 1, 2, 2, 3][random.below(6) as usize];
    let (faults, harmless) = if random.chance(50) { (count, random.below(2)) } else { (0, count) };
    let mut natures = vec![Nature::Fault; faults as usize];
    natures.extend((0..harmless).map(|_| match random.below(10) {
        0 => Nature::Restart,
        1..=3 => Nature::Repaired,
        _ => Nature::Harmless,
    }));

    let mut events: Vec<Event> = vec![];
    for nature in natures {
        let mut candidates = Catalog::of(cluster, random.below(MEMBERS as u64) as usize, nature);
        candidates.retain(|candidate| !events.iter().any(|event| event.overlaps(candidate)));

        // The kind is drawn first, so that kinds that apply to every file do not crowd out the others.
        let mut kinds: Vec<_> = candidates.iter().map(|candidate| candidate.kind.clone()).collect();
        kinds.sort();
        kinds.dedup();
        let kind = &kinds[random.below(kinds.len() as u64) as usize];
        candidates.retain(|candidate| candidate.kind == *kind);
        events.push(candidates.swap_remove(random.below(candidates.len() as u64) as usize));
    }
    events.sort_by_key(|event| event.nature);
    events
}

/// The events of one nature that can happen to one member.
struct Catalog<'a> {
    cluster: &'a Cluster,
    member: usize,
    nature: Nature,
    events: Vec<Event>,
}

impl<'a> Catalog<'a> {
    fn of(cluster: &'a Cluster, member: usize, nature: Nature) -> Vec<Event> {
        let mut catalog = Self { cluster, member, nature, events: vec![] };
        match nature {
            Nature::Restart => catalog.add("restart completed", "", []),
            Nature::Harmless => catalog.harmless_events(),
            Nature::Fault | Nature::Repaired => {
                catalog.file_faults();
                catalog.directory_faults();
                catalog.certificate_faults();
                catalog.settings_faults();
                catalog.store_faults();
                catalog.etcd_path_faults();
                catalog.etcd_address_faults();
            }
        }

        if nature == Nature::Repaired {
            catalog.events.retain(|event| event.steps.iter().all(Step::is_reversible));
        }
        catalog.events
    }

    fn file_faults(&mut self) {
        self.add("executable removed", "", [self.rename("netsy", "netsy.old")]);
        for name in self.files() {
            self.add("file deleted", &name, [Step::Delete(self.path(&name))]);
            self.add("file garbled", &name, [self.write(&name, GARBAGE)]);
            self.add("file unreadable", &name, [Step::Mode(self.path(&name), 0o000)]);
            // Without its settings, a member would listen on etcd's default ports, which no test owns.
            if name != "etcd.yaml" {
                self.add("file emptied", &name, [self.write(&name, "")]);
            }
        }

        if self.cluster.setup.has_wrapping_key {
            self.add("wrapping key replaced", "", [self.write("wrapping.key", OTHER_WRAPPING_KEY)]);
        }
        if self.cluster.setup.has_token_file {
            self.add("token replaced by an unknown one", "", [self.write("token", "unknown")]);
        }
    }

    fn directory_faults(&mut self) {
        let data = self.path("data");
        let destroy = Step::Destroy(data.clone());
        let create = |source| Step::CreateDirectory { path: data.clone(), source };
        let others = self.cluster.servers[self.other_member()].data_dir();
        self.add("data directory deleted", "", [destroy.clone()]);
        self.add("data directory renamed", "", [Step::Rename { from: data.clone(), to: self.path("data.old") }]);
        self.add("data directory replaced", "by an empty one", [destroy.clone(), create(None)]);
        self.add("data directory replaced", "by another member's", [destroy, create(Some(others))]);

        let database = data.join("db.sqlite3");
        let destroy = Step::Destroy(database.clone());
        self.add("database deleted", "", [destroy.clone()]);

        // The WAL of a young database has every page, so SQLite would recover from it.
        let wal = Step::Destroy(data.join("db.sqlite3-wal"));
        let garbage = Step::Write(database.clone(), GARBAGE.repeat(999).into());
        self.add("database replaced by garbage", "", [destroy, wal, garbage]);

        let lock = data.join("LOCK");
        let directory = Step::CreateDirectory { path: lock.clone(), source: None };
        self.add("lock file replaced by a directory", "", [Step::Destroy(lock.clone()), directory]);
        self.add("lock file's permissions", "", [Step::Mode(lock, 0o400)]);
        self.add("data directory's permissions", "no listing", [Step::Mode(data.clone(), 0o300)]);

        for (subject, directory_mode, file_mode) in [("no access", 0o000, 0o000), ("read-only", 0o500, 0o400)] {
            self.add("data directory's permissions", subject, [Step::Mode(data.clone(), directory_mode)]);
            self.add("database's permissions", subject, [Step::Mode(database.clone(), file_mode)]);
        }
    }

    fn certificate_faults(&mut self) {
        let ca = &self.cluster.ca;
        let other_ca = Ca::new();
        let member = self.member;
        for stem in self.cluster.setup.stems() {
            self.add("certificate expired", stem, self.key_pair(stem, ca, HOST, 2020, member));
            self.add("certificate from another CA", stem, self.key_pair(stem, &other_ca, HOST, VALID_UNTIL, member));
            self.add("certificate for another host", stem, self.key_pair(stem, ca, OTHER_HOST, VALID_UNTIL, member));
            if self.cluster.setup.is_server {
                let others = self.key_pair(stem, ca, HOST, VALID_UNTIL, self.other_member());
                self.add("certificate of another member", stem, others);
            }

            let [key, _] = self.key_pair(stem, ca, HOST, VALID_UNTIL, member);
            self.add("key does not match its certificate", stem, [key]);

            let ca_file = format!("{stem}-ca.crt");
            self.add("CA file replaced", stem, [self.write(&ca_file, fs::read(other_ca.cert()).unwrap())]);
        }
    }

    fn settings_faults(&mut self) {
        self.add("settings name another cluster", "", [self.edit("cluster.jsonc", CLUSTER_ID, "other")]);
        self.add("settings name another prefix", "", [self.edit("cluster.jsonc", "\"prod\"", "\"other\"")]);
        self.add("settings have an unknown key", "", [self.edit("cluster.jsonc", "{", "{ \"unknown\": 1,")]);
        // The other settings of `netsy server` are flags, which a running process cannot see change.
        if self.cluster.setup.is_server {
            return;
        }

        self.set("settings name another member", "name", &name(self.other_member()));
        self.set("settings name another data directory", "data-dir", &self.path("other").display().to_string());
        for key in ["advertise-client-urls", "initial-advertise-peer-urls"] {
            self.set("settings advertise another URL", key, &format!("https://{}", free_address()));
        }

        let taken = self.cluster.taken.local_addr().unwrap();
        for (key, scheme) in
            [("listen-client-urls", "https"), ("listen-peer-urls", "https"), ("listen-metrics-urls", "http")]
        {
            self.set("settings name a port that is taken", key, &format!("{scheme}://{taken}"));
        }
    }

    /// Faults in the paths that only etcd's settings can name.
    fn etcd_path_faults(&mut self) {
        if self.cluster.setup.is_server {
            return;
        }

        let log = self.path("logs/etcd.log");
        let rotate = self.rename("logs/etcd.log", "logs/etcd.log.1");
        let directory = |path: PathBuf| Step::CreateDirectory { path, source: None };
        self.add("log file's permissions", "", [Step::Mode(log.clone(), 0o400)]);
        self.add("log file replaced by a directory", "", [rotate.clone(), directory(log)]);
        self.add("log directory read-only after a rotation", "", [rotate, Step::Mode(self.path("logs"), 0o500)]);
        self.add("log directory renamed", "", [self.rename("logs", "logs.old")]);

        self.add("socket's directory renamed", "", [self.rename("run", "run.old")]);
        self.add("socket's directory read-only", "", [Step::Mode(self.path("run"), 0o500)]);

        let snap = directory(self.path("data/member/snap"));
        let lift_fence = self.rename("data/member", "data/fence");
        self.add("etcd's files return", "database", [lift_fence, snap, self.write("data/member/snap/db", GARBAGE)]);
        let no_access = Step::Mode(self.path("wal"), 0o000);
        self.add("WAL directory unreadable", "", [directory(self.path("wal")), no_access]);

        let quota = format!("quota-backend-bytes: 1000\n{}", self.read("etcd.yaml"));
        self.add("settings have a quota below the size", "", [self.write("etcd.yaml", quota)]);
    }

    fn etcd_address_faults(&mut self) {
        if self.cluster.setup.is_server {
            return;
        }

        let server = &self.cluster.servers[self.member];
        let client = server.address().to_string();
        let peer = server.peer_address().to_string();
        for (subject, address) in [("clients", &client), ("peers", &peer)] {
            let shared = self.edit("etcd.yaml", server.health_address(), address);
            self.add("settings give the metrics another listener's port", subject, [shared]);
        }

        for (key, address) in [("listen-client-urls", &client), ("listen-peer-urls", &peer)] {
            self.set("settings listen on another host", key, &format!("https://{}", address.replace(HOST, OTHER_HOST)));
        }
        self.set("settings advertise another scheme", "advertise-client-urls", &format!("http://{client}"));
        self.set("settings name an address of no interface", "listen-metrics-urls", "http://203.0.113.77:1");
    }

    fn store_faults(&mut self) {
        if self.cluster.setup.has_file_store {
            let bucket = self.cluster.bucket.path().to_owned();
            return self.add("file store read-only", "", [Step::ModeOfDirectories(bucket, 0o500)]);
        }

        for op in [Op::Get, Op::Put, Op::Delete, Op::List] {
            self.add(&format!("store denies {op:?}"), "", [Step::Deny(self.member, op)]);
        }
        self.add("store denies writes", "", [Op::Put, Op::Delete].map(|op| Step::Deny(self.member, op)));
    }

    fn harmless_events(&mut self) {
        for name in self.files() {
            let path = self.path(&name);
            let target = self.path(&format!("{name}.target"));
            self.add("file rewritten unchanged", &name, [self.write(&name, self.read(&name))]);
            self.add("file made read-only", &name, [Step::Mode(path.clone(), 0o400)]);
            let rename = Step::Rename { from: path.clone(), to: target.clone() };
            self.add("file replaced by a link to it", &name, [rename, Step::Link { path, target }]);
        }

        let other_ca = fs::read_to_string(Ca::new().cert()).unwrap();
        for stem in self.cluster.setup.stems() {
            self.add(
                "certificate rotated",
                stem,
                self.key_pair(stem, &self.cluster.ca, HOST, VALID_UNTIL, self.member),
            );
            let ca_file = format!("{stem}-ca.crt");
            self.add("CA file gains a CA", stem, [self.write(&ca_file, self.read(&ca_file) + &other_ca)]);
        }

        self.add("lock file deleted", "", [Step::Destroy(self.path("data/LOCK"))]);
        self.add("stray file in the data directory", "", [self.write("data/notes.txt", "notes")]);
        self.add("settings gain a comment", "cluster.jsonc", [self.edit("cluster.jsonc", "{", "// A comment.\n{")]);
        let threshold = self.edit("cluster.jsonc", "{", "{ \"slow_request_threshold\": \"1s\",");
        self.add("settings change harmlessly", "cluster.jsonc", [threshold]);
        if self.cluster.setup.has_token_file {
            self.add("token rotated", "", [self.write("token", tokens(self.member)[1].as_str())]);
        }
        if self.cluster.setup.is_server {
            return;
        }

        for (kind, line) in
            [("settings gain a comment", "# A comment."), ("settings change harmlessly", "max-txn-ops: 256")]
        {
            self.add(kind, "etcd.yaml", [self.write("etcd.yaml", format!("{line}\n{}", self.read("etcd.yaml")))]);
        }

        self.add("log file rotated", "", [self.rename("logs/etcd.log", "logs/etcd.log.1")]);
        self.add("socket deleted", "", [Step::Destroy(self.path("run/etcd.sock"))]);
        let quota = format!("quota-backend-bytes: 1000000000\n{}", self.read("etcd.yaml"));
        self.add("settings lower the quota above the size", "", [self.write("etcd.yaml", quota)]);
        self.add("settings move the socket", "", [self.edit("etcd.yaml", "run/etcd.sock", "run/other.sock")]);

        let rename = self.rename("peer-ca.crt", "renamed.crt");
        self.add("settings follow a renamed file", "", [rename, self.edit("etcd.yaml", "peer-ca.crt", "renamed.crt")]);
    }

    fn add(&mut self, kind: &str, subject: &str, steps: impl Into<Vec<Step>>) {
        let Self { nature, member, .. } = *self;
        self.events.push(Event { nature, member, kind: kind.into(), subject: subject.into(), steps: steps.into() });
    }

    /// Adds an event that changes a value in etcd's configuration file.
    fn set(&mut self, kind: &str, key: &str, value: &str) {
        let settings = self.read("etcd.yaml");
        let line = settings.lines().find(|line| line.starts_with(&format!("{key}: "))).unwrap();
        self.add(kind, key, [self.edit("etcd.yaml", line, &format!("{key}: {value}"))]);
    }

    /// The names of the files that the member's start reads.
    fn files(&self) -> Vec<String> {
        let mut names = Vec::from(["cluster.jsonc", "etcd.yaml", "wrapping.key", "token"].map(String::from));
        names.retain(|name| self.path(name).exists());
        for stem in self.cluster.setup.stems() {
            names.extend([".crt", ".key", "-ca.crt"].map(|ending| format!("{stem}{ending}")));
        }
        names
    }

    /// The steps that install a new key, and then its certificate, which names the member `holder`.
    fn key_pair(&self, stem: &str, ca: &Ca, host: &str, year: i32, holder: usize) -> [Step; 2] {
        let identity = self.cluster.setup.identity("peer", &name(holder));
        let (cert, key) = ca.issue_for(host, &name(holder), year, identity.as_deref());
        [("key", key), ("crt", cert)]
            .map(|(ending, new)| self.write(&format!("{stem}.{ending}"), fs::read(new).unwrap()))
    }

    fn other_member(&self) -> usize {
        (self.member + 1) % MEMBERS
    }

    fn path(&self, name: &str) -> PathBuf {
        file(&self.cluster.servers[self.member], name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, contents: impl Into<Vec<u8>>) -> Step {
        Step::Write(self.path(name), contents.into())
    }

    fn rename(&self, from: &str, to: &str) -> Step {
        Step::Rename { from: self.path(from), to: self.path(to) }
    }

    fn edit(&self, name: &str, old: &str, new: &str) -> Step {
        let contents = self.read(name);
        assert!(contents.contains(old), "{old:?} is not in {name}");
        self.write(name, contents.replacen(old, new, 1))
    }
}

//! The files of one node, and the table of their faults.

use crate::cluster::etcd_mode::pki::Ca;
use std::path::{Path, PathBuf};

/// What a start does with a fault.
#[derive(Clone, Copy, PartialEq)]
pub enum Restart {
    Succeeds,
    /// The node exits, or cannot reach its peers, decrypt its bucket or serve a client.
    Fails,
    /// The node would use another directory or bucket. No test starts it, because that would change the cluster.
    LeavesItsData,
}

#[derive(Clone)]
enum State {
    Missing,
    /// A directory, which not even root can read as a file.
    Unreadable,
    Holds(Vec<u8>),
}

impl State {
    fn copy_of(path: &Path) -> Self {
        Self::Holds(std::fs::read(path).unwrap())
    }

    fn put_at(&self, path: &Path) {
        if path.is_dir() {
            std::fs::remove_dir(path).unwrap();
        } else if path.exists() {
            std::fs::remove_file(path).unwrap();
        }

        match self {
            Self::Missing => {}
            Self::Unreadable => std::fs::create_dir(path).unwrap(),
            Self::Holds(bytes) => std::fs::write(path, bytes).unwrap(),
        }
    }
}

type Changes = Vec<(PathBuf, State)>;

pub struct Fault {
    pub name: String,
    pub restart: Restart,
    changes: Changes,
}

/// The files as they were before a fault.
pub struct Applied(Changes);

impl Fault {
    pub fn apply(&self) -> Applied {
        let mut before = vec![];
        for (path, state) in &self.changes {
            before.push((path.clone(), if path.exists() { State::copy_of(path) } else { State::Missing }));
            state.put_at(path);
        }
        Applied(before)
    }
}

impl Applied {
    pub fn undo(self) {
        for (path, state) in &self.0 {
            state.put_at(path);
        }
    }
}

/// Creates the files, and collects the faults of each. A method that creates a file returns its path.
pub struct Table {
    directory: PathBuf,
    pub faults: Vec<Fault>,
}

impl Table {
    pub fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), faults: vec![] }
    }

    pub fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    fn add(&mut self, name: &str, fault: &str, restart: Restart, changes: Vec<(String, State)>) {
        let changes = changes.into_iter().map(|(name, state)| (self.directory.join(name), state)).collect();
        self.faults.push(Fault { name: format!("{name} {fault}"), restart, changes });
    }

    /// Adds a fault that gives the file other valid `contents`.
    pub fn rewritten(&mut self, name: &str, fault: &str, restart: Restart, contents: impl Into<Vec<u8>>) {
        self.add(name, fault, restart, vec![(name.to_owned(), State::Holds(contents.into()))]);
    }

    /// Adds a change that renames the file `from`, and corrects the `settings` in the file `name`.
    pub fn renamed(&mut self, name: &str, settings: &str, from: &str) {
        let to = format!("{from}.renamed");
        let changes = vec![
            (name.to_owned(), State::Holds(settings.replace(&self.path(from), &self.path(&to)).into())),
            (to, State::copy_of(&self.directory.join(from))),
            (from.to_owned(), State::Missing),
        ];
        self.add(name, &format!("follows a renamed {from}"), Restart::Succeeds, changes);
    }

    pub fn file(&mut self, name: &str, contents: impl AsRef<[u8]>) -> String {
        self.file_with(name, contents, Restart::Fails)
    }

    pub fn file_with(&mut self, name: &str, contents: impl AsRef<[u8]>, if_malformed: Restart) -> String {
        std::fs::write(self.path(name), contents).unwrap();
        self.add(name, "is missing", Restart::Fails, vec![(name.to_owned(), State::Missing)]);
        self.add(name, "is unreadable", Restart::Fails, vec![(name.to_owned(), State::Unreadable)]);
        self.rewritten(name, "is malformed", if_malformed, "{ malformed");
        self.path(name)
    }

    /// A file that trusts `ca`.
    pub fn authority(&mut self, name: &str, ca: &Ca, if_untrusted: Restart) -> String {
        self.rewritten(name, "is expired", if_untrusted, ca.expired_cert());
        self.rewritten(name, "is another CA", if_untrusted, std::fs::read(Ca::new().cert()).unwrap());
        self.file(name, std::fs::read(ca.cert()).unwrap())
    }

    /// `STEM.crt` and `STEM.key` for each of the `stems`, with the `identity` if there is one. They expire or change their
    /// CA together, because a connection in one direction is enough for two peers.
    pub fn key_pairs(&mut self, stems: &[&str], ca: &Ca, identity: Option<&str>) {
        let issue = |ca: &Ca, year: i32| {
            let (cert, key) = ca.issue_with("last", year, identity);
            let mut files = vec![];
            for stem in stems {
                files.push((format!("{stem}.crt"), std::fs::read(&cert).unwrap()));
                files.push((format!("{stem}.key"), std::fs::read(&key).unwrap()));
            }
            files
        };
        for (name, contents) in issue(ca, 4096) {
            self.file(&name, contents);
        }

        let name = format!("{}.crt", stems[0]);
        let expired = ("is expired", issue(ca, 2020));
        let foreign = ("is from another CA", issue(&Ca::new(), 4096));
        for (fault, files) in [expired, foreign] {
            let changes = files.into_iter().map(|(name, contents)| (name, State::Holds(contents))).collect();
            self.add(&name, fault, Restart::Fails, changes);
        }
    }
}

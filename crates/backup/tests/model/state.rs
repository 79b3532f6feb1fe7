//! The plain model of one acknowledged state, and the requests that change it.

use netsy_api::ids::{LeaseId, Revision};
use netsy_api::log::{Mutation, Record};
use netsy_api::record::{AuthSettings, User};
use netsy_fuzz::Random;
use netsy_mvcc::auth::{ROOT, SETTINGS, USER_PREFIX};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
pub struct Value {
    pub bytes: String,
    pub create_revision: Revision,
    pub mod_revision: Revision,
    pub version: i64,
    pub lease: LeaseId,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub password_hash: String,
    pub is_root: bool,
}

#[derive(Clone, Debug)]
pub struct ModelState {
    pub revision: Revision,
    pub compacted: Revision,
    pub keys: BTreeMap<String, Value>,
    pub leases: BTreeSet<LeaseId>,
    pub users: BTreeMap<String, Account>,
    pub is_auth_enabled: bool,
    auth_revision: u64,
}

impl ModelState {
    pub fn empty() -> Self {
        Self {
            revision: Revision(1),
            compacted: Revision(0),
            keys: BTreeMap::new(),
            leases: BTreeSet::new(),
            users: BTreeMap::new(),
            is_auth_enabled: false,
            auth_revision: 1,
        }
    }

    /// Applies a random request, and returns the mutations of its entry.
    pub fn change(&mut self, random: &mut Random) -> Vec<Mutation> {
        let key = format!("key/{}", random.below(5));
        match random.below(12) {
            0 if self.keys.remove(&key).is_some() => {
                self.revision = self.revision.next();
                vec![Mutation::Delete { key: key.into() }]
            }
            1 => self.grant_or_revoke(LeaseId(1 + random.below(2) as i64)),
            2 if self.compacted < self.revision => {
                self.compacted = self.revision;
                vec![Mutation::Compact { revision: self.revision }]
            }
            3..7 => self.change_auth(random),
            _ => self.put(key, random),
        }
    }

    pub fn put(&mut self, key: String, random: &mut Random) -> Vec<Mutation> {
        self.revision = self.revision.next();
        let earlier = self.keys.get(&key);
        let value = Value {
            bytes: format!("value {}", self.revision),
            create_revision: earlier.map_or(self.revision, |earlier| earlier.create_revision),
            mod_revision: self.revision,
            version: earlier.map_or(1, |earlier| earlier.version + 1),
            lease: self.leases.iter().nth(random.below(4) as usize).copied().unwrap_or(LeaseId(0)),
        };
        self.keys.insert(key.clone(), value.clone());

        let Value { bytes, create_revision, version, lease, .. } = value;
        vec![Mutation::Put { key: key.into(), value: bytes.into(), create_revision, version, lease }]
    }

    fn grant_or_revoke(&mut self, id: LeaseId) -> Vec<Mutation> {
        if self.leases.insert(id) {
            return vec![Mutation::LeaseGrant { id, ttl_seconds: 600 }];
        }

        self.leases.remove(&id);
        let attached = self.keys.extract_if(.., |_, value| value.lease == id);
        let mut mutations: Vec<_> = attached.map(|(key, _)| Mutation::Delete { key: key.into() }).collect();
        if !mutations.is_empty() {
            self.revision = self.revision.next();
        }
        mutations.push(Mutation::LeaseRevoke { id });
        mutations
    }

    fn change_auth(&mut self, random: &mut Random) -> Vec<Mutation> {
        self.auth_revision += 1;
        let name = [ROOT, ROOT, "alice", "bob"][random.below(4) as usize];
        let may_delete = name != ROOT || !self.is_auth_enabled;
        let mut mutations = vec![];
        match random.below(4) {
            0 if self.users.contains_key(ROOT) => self.is_auth_enabled = !self.is_auth_enabled,
            1 if may_delete && self.users.remove(name).is_some() => mutations.push(user_record(name, None)),
            _ => {
                let is_root = name == ROOT || random.below(2) == 0;
                let account = Account { password_hash: format!("hash {}", self.auth_revision), is_root };
                mutations.push(user_record(name, Some(&account)));
                self.users.insert(name.to_owned(), account);
            }
        }

        let settings =
            AuthSettings { enabled: self.is_auth_enabled, revision: self.auth_revision, ..AuthSettings::default() };
        mutations.push(Record { name: SETTINGS.as_bytes(), value: &settings.encode_to_vec() }.into());
        mutations
    }
}

/// `None` deletes the user.
fn user_record(name: &str, account: Option<&Account>) -> Mutation {
    let user = account.map(|account| User {
        password_hash: account.password_hash.clone(),
        roles: if account.is_root { vec![ROOT.to_owned()] } else { vec![] },
        ..User::default()
    });
    let value = user.map(|user| user.encode_to_vec()).unwrap_or_default();
    Record { name: format!("{USER_PREFIX}{name}").as_bytes(), value: &value }.into()
}

//! Finds the writes of a plan that would harm the objects that Kubernetes has now.

use super::{Skip, UndoPlan};
use crate::kubernetes::addresses::Address;
use crate::kubernetes::selection::{Scope, Selection};
use crate::kubernetes::{Layout, SERVICES, decode, wire};
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use netsy_backup::Values;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::ControlFlow;

/// The number of `keyID` in the message that KMS v2 stores.
const KMS_KEY_ID_FIELD: u64 = 2;

/// [`observe`](Self::observe) the cluster's keys in the [`scopes`](Self::scopes), then [`finish`](Self::finish).
pub(crate) struct Hazards<'a> {
    layout: &'a Layout,
    /// The addresses and node ports of each Service that the plan writes.
    wanted: BTreeMap<Box<[u8]>, Vec<Address>>,
    /// The addresses and node ports of the cluster's Services, each with the Service's key.
    taken: HashMap<Address, Box<[u8]>>,
    /// By resource and form: when the plan's newest such value was written. Removed once a live value has that form.
    forms: BTreeMap<(String, Form), Revision>,
    /// By resource: when its newest live value was written.
    newest: HashMap<String, Revision>,
    /// A live Service does not decode, which hides its addresses.
    has_opaque_services: bool,
}

/// How an API server has stored a value. It can read only the forms that its encryption configuration lists.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    Plaintext,
    /// Encrypted under the key with this name.
    Encrypted(String),
}

/// What a planner could not resolve by skipping a key.
#[derive(Debug, Default)]
pub struct Warnings {
    /// Encryption keys of the plan's values that no live value of the same resource has, although some were written
    /// later. One value that it cannot decrypt keeps an API server from listing that resource.
    pub retired_keys: BTreeSet<String>,
    /// Resources of which the plan has plaintext values, although all live ones are encrypted, and some were written
    /// later.
    pub retired_plaintext: BTreeSet<String>,
    /// Like `retired_keys`, but no live value was written later, so the key may still be in use.
    pub unconfirmed_keys: BTreeSet<String>,
}

impl<'a> Hazards<'a> {
    /// Collects what the plan's puts need: the forms of their values, and the addresses of their Services. A
    /// step without a wanted version is a delete, and needs nothing.
    pub(crate) fn new(plan: &UndoPlan, values: &Values, layout: &'a Layout) -> io::Result<Self> {
        let mut hazards = Self {
            layout,
            wanted: BTreeMap::new(),
            taken: HashMap::new(),
            forms: BTreeMap::new(),
            newest: HashMap::new(),
            has_opaque_services: false,
        };

        for step in &plan.steps {
            let Some(version) = step.wanted else { continue };
            let resource = layout.resource(&step.key);
            let is_kubernetes = !resource.is_empty();
            if !is_kubernetes {
                continue;
            }

            let value = values.get(&version)?;
            let written = hazards.forms.entry((resource.to_owned(), Form::of(&value))).or_default();
            *written = version.mod_revision.max(*written);

            if resource == SERVICES {
                hazards.wanted.insert(step.key.clone(), Address::all_of(&value));
            }
        }
        Ok(hazards)
    }

    /// The cluster's keys to observe: each resource that the plan writes.
    pub(crate) fn scopes(&self) -> Selection {
        let resources: BTreeSet<&str> = self.forms.keys().map(|(resource, _)| resource.as_str()).collect();
        let scopes = resources.into_iter().map(|resource| Scope::Prefix(self.layout.key(resource, "")));
        Selection { scopes: scopes.collect(), excluded: vec![] }
    }

    /// Takes note of one of the cluster's live keys. Breaks once the other keys of its resource can add nothing.
    pub(crate) fn observe(&mut self, current: &KeyValue) -> ControlFlow<()> {
        let resource = self.layout.resource(&current.key);
        let newest = self.newest.entry(resource.to_owned()).or_default();
        *newest = Revision(current.mod_revision).max(*newest);

        // A form that a live value has must still be configured, so the plan's use of that form is safe.
        self.forms.remove(&(resource.to_owned(), Form::of(&current.value)));

        // The plan's Services must not take a live Service's address.
        if resource == SERVICES {
            self.has_opaque_services |= decode(&current.value).is_none();
            for address in Address::all_of(&current.value) {
                self.taken.insert(address, current.key[..].into());
            }
            return ControlFlow::Continue(());
        }

        let has_unconfirmed_form = self.forms.keys().any(|(of, _)| of == resource);
        if has_unconfirmed_form { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    /// The Services of the plan whose addresses an opaque Service may have.
    pub(crate) fn unchecked_services(&self) -> Vec<Box<[u8]>> {
        if !self.has_opaque_services {
            return vec![];
        }
        self.wanted.iter().filter(|(_, addresses)| !addresses.is_empty()).map(|(key, _)| key.clone()).collect()
    }

    /// Skips each Service of the plan whose address or node port a live Service keeps, and returns the remaining
    /// hazards.
    pub(crate) fn finish(mut self, plan: &mut UndoPlan) -> Warnings {
        // A Service that the plan overwrites or deletes releases its addresses.
        self.taken.retain(|_, holder| plan.step_for(holder).is_none());
        plan.skip(|step| {
            let wanted = self.wanted.get(&step.key)?;
            let (address, holder) = wanted.iter().find_map(|address| self.taken.get_key_value(address))?;
            Some(Skip::AddressTaken { address: address.to_string(), holder: holder.clone() })
        });

        // The plan's values have these forms, and no live value of the same resource does.
        let mut warnings = Warnings::default();
        for ((resource, form), last_used) in self.forms {
            let is_retired = self.newest.get(&resource).is_some_and(|newest| *newest > last_used);
            match form {
                Form::Encrypted(key_name) if is_retired => warnings.retired_keys.insert(key_name),
                Form::Encrypted(key_name) => warnings.unconfirmed_keys.insert(key_name),
                Form::Plaintext if is_retired => warnings.retired_plaintext.insert(resource),
                Form::Plaintext => continue,
            };
        }
        warnings
    }
}

impl Form {
    fn of(value: &[u8]) -> Self {
        encryption_key(value).map_or(Self::Plaintext, Self::Encrypted)
    }
}

/// `PROVIDER:VERSION:NAME`, from `k8s:enc:PROVIDER:VERSION:NAME:CIPHERTEXT`. For KMS v2, NAME is only the plugin's, so
/// the ID of the key follows.
fn encryption_key(value: &[u8]) -> Option<String> {
    let parts: Vec<&[u8]> = value.strip_prefix(b"k8s:enc:")?.splitn(4, |byte| *byte == b':').collect();
    let [provider, version, name, ciphertext] = parts[..] else { return None };

    let mut words = vec![provider, version, name];
    if provider == b"kms" && version == b"v2" {
        let fields = wire::fields(ciphertext).unwrap_or_default();
        words.extend(wire::bytes_of(&fields, KMS_KEY_ID_FIELD));
    }
    Some(String::from_utf8_lossy(&words.join(&b':')).into_owned())
}

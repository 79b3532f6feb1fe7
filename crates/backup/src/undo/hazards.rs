//! Finds the writes of a plan that would harm the objects that Kubernetes has now.

use super::kubernetes::{Layout, SERVICES, decode, is_encrypted, list};
use super::plan::{Plan, Skip};
use super::selection::{Scope, Selection};
use crate::Values;
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;

/// [`observe`](Self::observe) the cluster's keys in the [`scopes`](Self::scopes), then [`finish`](Self::finish).
pub struct Hazards<'a> {
    layout: &'a Layout,
    /// The addresses and node ports of each Service that the plan writes.
    wanted: BTreeMap<Box<[u8]>, Vec<String>>,
    /// Those of the cluster's Services, each with the Service's key.
    taken: HashMap<String, Box<[u8]>>,
    /// By resource and encryption key: when the plan's newest such value was written. Removed once a live value has that key.
    encrypted: BTreeMap<(String, String), Revision>,
    /// By resource: when its newest live value was written.
    newest: HashMap<String, Revision>,
    has_encrypted_services: bool,
}

/// What [`Hazards`] could not resolve by skipping a key.
#[derive(Debug, Default)]
pub struct Warnings {
    /// Encryption keys of the plan's values that no live value of the same resource has, although some were written later.
    /// One value that it cannot decrypt keeps an API server from listing that resource.
    pub retired_keys: BTreeSet<String>,
    /// The same, but no value was written later.
    pub unconfirmed_keys: BTreeSet<String>,
    /// Their addresses cannot be compared.
    pub has_encrypted_services: bool,
}

impl<'a> Hazards<'a> {
    pub fn new(plan: &Plan, values: &Values, layout: &'a Layout) -> io::Result<Self> {
        let (wanted, taken, encrypted, newest) = Default::default();
        let mut hazards = Self { layout, wanted, taken, encrypted, newest, has_encrypted_services: false };
        for step in &plan.steps {
            let resource = layout.resource(&step.key);
            let Some(version) = step.wanted.filter(|_| !resource.is_empty()) else { continue };
            let value = values.get(&version)?;
            if let Some(name) = encryption_key(&value) {
                let written = hazards.encrypted.entry((resource.to_owned(), name)).or_default();
                *written = version.mod_revision.max(*written);
            }
            if resource == SERVICES {
                hazards.has_encrypted_services |= is_encrypted(&value);
                hazards.wanted.insert(step.key.clone(), addresses(&value));
            }
        }
        Ok(hazards)
    }

    pub fn scopes(&self) -> Selection {
        let services = (!self.wanted.is_empty()).then_some(SERVICES);
        let resources = self.encrypted.keys().map(|(resource, _)| resource.as_str()).chain(services);
        Selection { scopes: resources.map(|name| Scope::Prefix(self.layout.key(name, ""))).collect(), excluded: vec![] }
    }

    pub fn observe(&mut self, current: &KeyValue) {
        let resource = self.layout.resource(&current.key);
        let newest = self.newest.entry(resource.to_owned()).or_default();
        *newest = Revision(current.mod_revision).max(*newest);
        if let Some(name) = encryption_key(&current.value) {
            self.encrypted.remove(&(resource.to_owned(), name));
        }
        if resource == SERVICES {
            self.has_encrypted_services |= is_encrypted(&current.value) && !self.wanted.is_empty();
            self.taken.extend(addresses(&current.value).into_iter().map(|address| (address, current.key[..].into())));
        }
    }

    /// Skips each Service whose address or node port another one keeps.
    pub fn finish(mut self, plan: &mut Plan) -> Warnings {
        self.taken.retain(|_, holder| plan.steps.binary_search_by(|step| step.key.cmp(holder)).is_err());
        plan.skip(|step| {
            let (address, holder) = self.wanted.get(&step.key)?.iter().find_map(|own| self.taken.get_key_value(own))?;
            Some(Skip::AddressTaken { address: address.clone(), holder: holder.clone() })
        });
        let mut warnings = Warnings { has_encrypted_services: self.has_encrypted_services, ..Warnings::default() };
        for ((resource, name), written) in self.encrypted {
            let is_retired = self.newest.get(&resource).is_some_and(|newest| *newest > written);
            if is_retired { &mut warnings.retired_keys } else { &mut warnings.unconfirmed_keys }.insert(name);
        }
        warnings
    }
}

/// `PROVIDER:VERSION:NAME`, from `k8s:enc:PROVIDER:VERSION:NAME:CIPHERTEXT`.
fn encryption_key(value: &[u8]) -> Option<String> {
    let parts: Vec<&[u8]> = value.strip_prefix(b"k8s:enc:")?.splitn(4, |byte| *byte == b':').collect();
    (parts.len() == 4).then(|| String::from_utf8_lossy(&parts[..3].join(&b':')).into_owned())
}

fn addresses(service: &[u8]) -> Vec<String> {
    let spec = &decode(service).unwrap_or_default()["spec"];
    let ips = list(&spec["clusterIPs"]).iter().chain([&spec["clusterIP"]]).filter_map(|ip| ip.as_str());
    let ports = list(&spec["ports"]).iter().map(|port| &port["nodePort"]).chain([&spec["healthCheckNodePort"]]);
    let ips = ips.filter(|ip| !["", "None"].contains(ip)).map(|ip| format!("address {ip}"));
    let ports =
        ports.filter_map(|port| port.as_u64()).filter(|port| *port != 0).map(|port| format!("node port {port}"));
    ips.chain(ports).collect()
}

//! What a command is about: keys, Kubernetes' namespaces and definitions with their objects, and Helm's releases.

use super::helm::Release;
use super::selection::{Scope, Selection};
use super::{CRDS, KeyPath, Layout, NAMESPACES};

#[derive(Clone, Debug)]
pub struct Subject {
    pub selection: Selection,
    pub namespaces: Vec<String>,
    /// Each is `PLURAL.GROUP`.
    pub crds: Vec<String>,
    /// The subject has their records. A plan adds their objects, which only the values show.
    pub releases: Vec<Release>,
    pub layout: Layout,
}

impl Subject {
    pub fn new(selection: Selection, layout: Layout) -> Self {
        Self { selection, namespaces: vec![], crds: vec![], releases: vec![], layout }
    }

    /// A subject of one scope, as [`add`](Self::add) interprets it.
    pub fn of_scope(scope: &Scope, layout: Layout) -> Self {
        let mut subject = Self::new(Selection::default(), layout);
        subject.add(scope.clone());
        subject
    }

    /// Adds a key or prefix. The exact key of a namespace or of a CRD also selects its objects.
    pub fn add(&mut self, scope: Scope) {
        let named_object = match &scope {
            Scope::Key(key) => self.layout.path(key).filter(|path| !path.name.is_empty()),
            Scope::Prefix(_) => None,
        };

        match named_object {
            Some(KeyPath { resource: NAMESPACES, namespace: None, name }) => self.namespaces.push(name.to_owned()),
            Some(KeyPath { resource: CRDS, namespace: None, name }) => self.crds.push(name.to_owned()),
            _ => self.selection.scopes.push(scope),
        }
    }

    /// A subject for each key, prefix, namespace, CRD and release. Every part keeps all the exclusions.
    pub fn parts(&self) -> Vec<Self> {
        let with_scopes = |scopes: Vec<Scope>| {
            let selection = Selection { scopes, excluded: self.selection.excluded.clone() };
            Self::new(selection, self.layout.clone())
        };

        let mut parts = vec![];
        for scope in &self.selection.scopes {
            parts.push(with_scopes(vec![scope.clone()]));
        }
        for name in &self.namespaces {
            parts.push(Self { namespaces: vec![name.clone()], ..with_scopes(vec![]) });
        }
        for name in &self.crds {
            parts.push(Self { crds: vec![name.clone()], ..with_scopes(vec![]) });
        }
        for release in &self.releases {
            parts.push(Self { releases: vec![release.clone()], ..with_scopes(vec![]) });
        }
        parts
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.covers(key) && !self.selection.excludes(key)
    }

    /// Like [`contains`](Self::contains), but also true for the keys that the operator excluded.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.covers_directly(key) || self.path_in_namespaces(key).is_some()
    }

    /// Whether the key is selected for another reason than lying in a selected namespace. Ignores the exclusions.
    pub(crate) fn covers_directly(&self, key: &[u8]) -> bool {
        if self.selection.scopes.iter().any(|scope| scope.contains(key)) {
            return true;
        }

        let Some(path) = self.layout.path(key) else { return false };
        if !self.releases.is_empty() && Release::of_record(path).is_some_and(|own| self.releases.contains(&own)) {
            return true;
        }

        match path.resource {
            NAMESPACES => self.namespaces.iter().any(|namespace| namespace == path.name),
            CRDS => self.crds.iter().any(|crd| crd == path.name),
            // The objects of the CRD `PLURAL.GROUP` are stored under `GROUP/PLURAL`.
            resource => {
                let Some((group, plural)) = resource.split_once('/') else { return false };
                self.crds.iter().any(|crd| crd.split_once('.') == Some((plural, group)))
            }
        }
    }

    /// Whether the operator named this exact key, and not just its prefix or namespace.
    pub(crate) fn names(&self, key: &[u8]) -> bool {
        self.selection.names(key)
    }

    /// The subject's key, if the subject is a single key.
    pub fn only_key(&self) -> Option<&[u8]> {
        match &self.selection.scopes[..] {
            [Scope::Key(key)] if self.namespaces.is_empty() && self.crds.is_empty() && self.releases.is_empty() => {
                Some(key)
            }
            _ => None,
        }
    }

    /// The parts of a key that lies in one of the selected namespaces.
    pub(crate) fn path_in_namespaces<'a>(&self, key: &'a [u8]) -> Option<KeyPath<'a>> {
        let path = self.layout.path(key)?;
        let namespace = path.namespace?;
        let is_selected = self.namespaces.iter().any(|selected| selected == namespace);
        is_selected.then_some(path)
    }

    /// The scopes that were named, with the key of each namespace and definition, and the prefixes of each release.
    pub fn named_scopes(&self) -> Vec<Scope> {
        let namespaces = self.namespaces.iter().map(|name| Scope::Key(self.layout.key(NAMESPACES, name)));
        let crds = self.crds.iter().map(|name| Scope::Key(self.layout.key(CRDS, name)));
        let scopes = self.selection.scopes.iter().cloned();
        scopes.chain(namespaces).chain(crds).chain(self.release_scopes()).collect()
    }

    fn release_scopes(&self) -> impl Iterator<Item = Scope> {
        self.releases.iter().flat_map(|release| release.record_scopes(&self.layout))
    }

    /// Takes the [named scopes](Self::named_scopes) that have no keys. Removes a release's prefix if its other prefix
    /// has keys.
    pub fn excuse_unused_prefixes(&self, unmatched: &mut Vec<Scope>) {
        for release in &self.releases {
            let own = release.record_scopes(&self.layout);
            if !own.iter().all(|scope| unmatched.contains(scope)) {
                unmatched.retain(|scope| !own.contains(scope));
            }
        }
    }

    /// Scopes that hold every key of the subject. A namespace's objects may lie anywhere among Kubernetes' keys.
    pub fn outer_scopes(&self) -> Selection {
        let mut scopes = self.selection.scopes.clone();
        scopes.extend(self.release_scopes());
        if !self.namespaces.is_empty() || !self.crds.is_empty() {
            scopes.push(Scope::Prefix(self.layout.root.as_bytes().to_vec()));
        }
        Selection { scopes, excluded: vec![] }
    }

    /// The prefix of the earlier state that a plan needs.
    pub fn state_prefix(&self) -> Vec<u8> {
        let mut outer = self.outer_scopes();
        outer.scopes.extend(self.context());
        outer.common_prefix().to_vec()
    }

    /// The prefixes of all namespaces and CRDs, which Kubernetes' objects depend on. Empty unless the subject names
    /// something below Kubernetes' prefix.
    pub(crate) fn context(&self) -> Vec<Scope> {
        let root = self.layout.root.as_bytes();
        let is_within_kubernetes = |scope: &Scope| scope.bytes().starts_with(root);
        if !self.named_scopes().iter().any(is_within_kubernetes) {
            return vec![];
        }

        Vec::from(self.layout.container_prefixes())
    }
}

//! What a command is about: keys, and Kubernetes' namespaces and definitions with their objects.

use super::kubernetes::{CRDS, KeyPath, Layout, NAMESPACES};
use super::selection::{Scope, Selection};

#[derive(Clone, Debug)]
pub struct Subject {
    pub selection: Selection,
    pub namespaces: Vec<String>,
    /// Each is `PLURAL.GROUP`.
    pub crds: Vec<String>,
    pub layout: Layout,
}

impl Subject {
    pub fn new(selection: Selection, layout: Layout) -> Self {
        Self { selection, namespaces: vec![], crds: vec![], layout }
    }

    /// As [`add`](Self::add) selects it.
    pub fn of_scope(scope: &Scope, layout: Layout) -> Self {
        let mut subject = Self::new(Selection::default(), layout);
        subject.add(scope.clone());
        subject
    }

    /// The key of a namespace or of a definition also selects its objects.
    pub fn add(&mut self, scope: Scope) {
        let path =
            self.layout.path(scope.bytes()).filter(|path| matches!(scope, Scope::Key(_)) && !path.name.is_empty());
        match path {
            Some(KeyPath { resource: NAMESPACES, namespace: None, name }) => self.namespaces.push(name.to_owned()),
            Some(KeyPath { resource: CRDS, namespace: None, name }) => self.crds.push(name.to_owned()),
            _ => self.selection.scopes.push(scope),
        }
    }

    /// One for each key, prefix, namespace and definition.
    pub(super) fn parts(&self) -> Vec<Self> {
        let selection = Selection { scopes: vec![], excluded: self.selection.excluded.clone() };
        let none = Self::new(selection, self.layout.clone());
        let of_scope = |scope: &Scope| Selection { scopes: vec![scope.clone()], ..none.selection.clone() };
        let scopes = self.selection.scopes.iter().map(|scope| Self { selection: of_scope(scope), ..none.clone() });
        let namespaces = self.namespaces.iter().map(|name| Self { namespaces: vec![name.clone()], ..none.clone() });
        let crds = self.crds.iter().map(|name| Self { crds: vec![name.clone()], ..none.clone() });
        scopes.chain(namespaces).chain(crds).collect()
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.covers(key) && !self.selection.excludes(key)
    }

    /// Includes the excluded keys.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.covers_directly(key) || self.path_in_namespaces(key).is_some()
    }

    /// Otherwise than as an object in a namespace.
    pub(super) fn covers_directly(&self, key: &[u8]) -> bool {
        if self.selection.scopes.iter().any(|scope| scope.contains(key)) {
            return true;
        }
        let is_crd =
            |plural: &str, group: &str| self.crds.iter().any(|name| name.split_once('.') == Some((plural, group)));
        match self.layout.path(key) {
            Some(KeyPath { resource: NAMESPACES, name, .. }) => self.namespaces.iter().any(|own| own == name),
            Some(KeyPath { resource: CRDS, name, .. }) => self.crds.iter().any(|own| own == name),
            path => {
                path.and_then(|path| path.resource.split_once('/')).is_some_and(|(group, plural)| is_crd(plural, group))
            }
        }
    }

    /// Whether a history needs the key to tell what happened to the subject.
    pub fn depends_on(&self, key: &[u8]) -> bool {
        self.covers(key) || self.layout.is_container(key)
    }

    /// Whether the key itself was named.
    pub(super) fn names(&self, key: &[u8]) -> bool {
        self.selection.scopes.iter().any(|scope| matches!(scope, Scope::Key(own) if own == key))
    }

    /// The key, if it selects nothing else.
    pub fn only_key(&self) -> Option<&[u8]> {
        match &self.selection.scopes[..] {
            [Scope::Key(key)] if self.namespaces.is_empty() && self.crds.is_empty() => Some(key),
            _ => None,
        }
    }

    /// The parts of a key that lies in one of the selected namespaces.
    pub(super) fn path_in_namespaces<'a>(&self, key: &'a [u8]) -> Option<KeyPath<'a>> {
        self.layout.path(key).filter(|path| self.namespaces.iter().any(|name| Some(name.as_str()) == path.namespace))
    }

    /// The scopes that were named, with the key of each namespace and definition.
    pub fn named_scopes(&self) -> Vec<Scope> {
        let namespaces = self.namespaces.iter().map(|name| Scope::Key(self.layout.key(NAMESPACES, name)));
        let crds = self.crds.iter().map(|name| Scope::Key(self.layout.key(CRDS, name)));
        self.selection.scopes.iter().cloned().chain(namespaces).chain(crds).collect()
    }

    /// Scopes that hold every key of the subject. A namespace's objects may lie anywhere among Kubernetes' keys.
    pub fn outer_scopes(&self) -> Selection {
        let mut scopes = self.selection.scopes.clone();
        if !self.namespaces.is_empty() || !self.crds.is_empty() {
            scopes.push(Scope::Prefix(self.layout.root.as_bytes().to_vec()));
        }
        Selection { scopes, excluded: vec![] }
    }

    /// The prefix of the earlier state that [`Undeleter::new`](super::Undeleter::new) needs.
    pub fn state_prefix(&self) -> Vec<u8> {
        let mut outer = self.outer_scopes();
        outer.scopes.extend(self.context());
        outer.common_prefix().to_vec()
    }

    /// The keys that Kubernetes' objects depend on, if any of those may be selected.
    pub(super) fn context(&self) -> Vec<Scope> {
        let root = self.layout.root.as_bytes();
        if !self.named_scopes().iter().any(|scope| scope.bytes().starts_with(root)) {
            return vec![];
        }
        Vec::from([NAMESPACES, CRDS].map(|resource| Scope::Prefix(self.layout.key(resource, ""))))
    }
}

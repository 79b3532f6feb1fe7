//! Finds keys by their words, and by kubectl's names for Kubernetes' kinds.

use super::index::{Index, Key, Record};
use super::names;
use crate::kubernetes::selection::Scope;
use std::io;

/// What a key must have, in any ASCII case.
struct Term<'a> {
    text: &'a [u8],
    /// If the text is a kind: its resource between slashes, which a key may have in place of the text.
    resource: Option<String>,
    /// The text counts only as a whole segment of the key, or `ing/web` would find a RoleBinding.
    is_segment: bool,
}

impl<'a> Term<'a> {
    fn new(text: &'a [u8], is_before_name: bool) -> Self {
        let resource = std::str::from_utf8(text).ok().and_then(names::resource_of);
        // Any text with a dot reads as a kind and its group, but may as well be part of a host's name.
        let is_certain_kind = resource.is_some() && !text.contains(&b'.');
        let resource = resource.map(|resource| format!("/{resource}/"));
        Self { text, resource, is_segment: is_certain_kind && is_before_name }
    }

    fn is_in(&self, key: &[u8]) -> bool {
        if self.resource.as_ref().is_some_and(|resource| contains(key, resource.as_bytes())) {
            return true;
        }
        if self.is_segment {
            return segments(key).any(|segment| segment.eq_ignore_ascii_case(self.text));
        }
        contains(key, self.text)
    }
}

fn segments(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
}

/// Ignores ASCII case. Every key has the empty text.
fn contains(key: &[u8], text: &[u8]) -> bool {
    text.is_empty() || key.windows(text.len()).any(|window| window.eq_ignore_ascii_case(text))
}

/// A term for each segment of each word. Only a word's first segment can be a kind.
fn terms<'a>(words: &[&'a [u8]]) -> Vec<Term<'a>> {
    let mut terms = vec![];
    for &word in words {
        let mut parts = segments(word);
        terms.extend(parts.next().map(|first| Term::new(first, word.contains(&b'/'))));
        terms.extend(parts.map(|text| Term { text, resource: None, is_segment: false }));
    }
    terms
}

impl Index {
    /// The keys that have every word of `text`, each with its newest change. A word may be a kind, or `KIND/NAME`, as for
    /// kubectl. The key that equals `text` comes first, and the others follow in key order.
    pub fn search<'a>(&'a self, text: &'a [u8]) -> impl Iterator<Item = io::Result<(&'a [u8], Record)>> {
        let words: Vec<&[u8]> = text.split(u8::is_ascii_whitespace).collect();
        let terms = terms(&words);
        let has_words = move |key: &&Key| *key.name != *text && terms.iter().all(|term| term.is_in(&key.name));

        let equal = &self.keys[self.span(&Scope::Key(text.to_vec()))];
        let found = equal.iter().chain(self.keys.iter().filter(has_words));
        found.map(|key| Ok((&key.name[..], self.record(key.newest)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: &str = "/registry/services/specs/shop/web";
    const ENDPOINTS: &str = "/registry/services/endpoints/shop/web";
    const INGRESS: &str = "/registry/ingress/shop/web";
    const BINDING: &str = "/registry/rolebindings/shop/web";
    const POLICY: &str = "/registry/networkpolicies/shop/web";
    const NODE: &str = "/registry/minions/one";
    const CUSTOM: &str = "/registry/example.com/dbs/shop/main";
    const PLAIN: &str = "/app/svc/eu/mail";

    fn found(text: &str) -> Vec<&'static str> {
        let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
        let terms = terms(&words);
        let keys = [SERVICE, ENDPOINTS, INGRESS, BINDING, POLICY, NODE, CUSTOM, PLAIN];
        keys.into_iter().filter(|key| terms.iter().all(|term| term.is_in(key.as_bytes()))).collect()
    }

    #[test]
    fn kubectls_names_find_their_objects() {
        for (text, key) in [
            ("svc/web", SERVICE),
            ("Service/we", SERVICE),
            ("shop svc web", SERVICE),
            ("svc/shop/web", SERVICE),
            ("ep/web", ENDPOINTS),
            ("ing/web", INGRESS),
            ("ingresses.networking.k8s.io/web", INGRESS),
            ("networkpolicy/web", POLICY),
            ("no/one", NODE),
            ("nodes", NODE),
            ("dbs.example.com/main", CUSTOM),
        ] {
            assert_eq!(found(text), [key], "{text}");
        }
        assert!(found("po/web").is_empty());
    }

    #[test]
    fn a_kind_still_finds_the_keys_that_spell_it() {
        assert_eq!(found("svc/mail"), [PLAIN]);
        assert_eq!(found("services/endpoints/web"), [ENDPOINTS]);
        assert_eq!(found("ample.com/dbs"), [CUSTOM]);
        assert_eq!(found("ing"), [INGRESS, BINDING]);
        assert_eq!(found(SERVICE), [SERVICE]);
    }
}

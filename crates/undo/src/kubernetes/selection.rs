//! The keys that a command applies to.

/// One key, or all keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    Prefix(Vec<u8>),
    Key(Vec<u8>),
}

/// Bounds the work per key in the search for a similar name.
const COMPARED_BYTES_MAX: usize = 256;

impl Scope {
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Prefix(bytes) | Self::Key(bytes) => bytes,
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Key(named) => key == named.as_slice(),
        }
    }

    /// Suggests a correction for a mistyped scope: the most similar scope that has one of `keys`. `None` without keys.
    pub fn nearest<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let typed = self.bytes();
        let typed = &typed[..typed.len().min(COMPARED_BYTES_MAX)];

        // The least edit distance so far, the length of the start that has it, and the key with that start.
        let mut best: Option<(usize, usize, &[u8])> = None;
        let mut previous_start: Option<&[u8]> = None;
        for key in keys {
            // The extra bytes allow for a forgotten segment. Keys with the same start have the same distance.
            let start = &key[..key.len().min(typed.len() + 16)];
            if previous_start == Some(start) {
                continue;
            }
            previous_start = Some(start);

            let (distance, matched_length) = nearest_start(typed, start);
            if best.is_none_or(|(least_distance, ..)| distance < least_distance) {
                best = Some((distance, matched_length, key));
            }
        }
        let (_, matched_length, key) = best?;

        // Extend the match to the end of its segment, or else to the whole key. A leading slash ends no segment.
        let last_matched = matched_length.saturating_sub(1).max(1);
        let slash = (last_matched..key.len()).find(|at| key[*at] == b'/');
        Some(match (slash, self) {
            (Some(slash), _) => Self::Prefix(key[..=slash].to_vec()),
            (None, Self::Prefix(_)) => Self::Prefix(key.to_vec()),
            (None, Self::Key(_)) => Self::Key(key.to_vec()),
        })
    }
}

/// The least edit distance from `wanted` to a start of `key`, and the length of the longest such start.
fn nearest_start(wanted: &[u8], key: &[u8]) -> (usize, usize) {
    // `row[n]` is the Levenshtein distance from the bytes of `wanted` so far to the first `n` bytes of `key`.
    let mut row: Vec<usize> = (0..=key.len()).collect();
    for wanted_byte in wanted {
        let mut diagonal = row[0];
        row[0] += 1;
        for (at, key_byte) in key.iter().enumerate() {
            let by_substitution = diagonal + usize::from(wanted_byte != key_byte);
            let by_insertion = row[at] + 1;
            let by_deletion = row[at + 1] + 1;
            diagonal = row[at + 1];
            row[at + 1] = by_substitution.min(by_insertion).min(by_deletion);
        }
    }

    let longest_first = row.into_iter().enumerate().rev();
    let (length, distance) = longest_first.min_by_key(|(_, distance)| *distance).unwrap_or_default();
    (distance, length)
}

pub(crate) fn common_prefix_length<T: PartialEq>(first: &[T], second: &[T]) -> usize {
    std::iter::zip(first, second).take_while(|(a, b)| a == b).count()
}

/// The keys that are in a scope, and start with no excluded prefix.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub scopes: Vec<Scope>,
    pub excluded: Vec<Vec<u8>>,
}

impl Selection {
    pub fn contains(&self, key: &[u8]) -> bool {
        let is_in_scope = self.scopes.iter().any(|scope| scope.contains(key));
        is_in_scope && !self.excludes(key)
    }

    /// Whether the operator named this exact key, and not just a prefix of it.
    pub fn names(&self, key: &[u8]) -> bool {
        self.scopes.iter().any(|scope| matches!(scope, Scope::Key(named) if named == key))
    }

    pub fn excludes(&self, key: &[u8]) -> bool {
        self.excluded.iter().any(|prefix| key.starts_with(prefix))
    }

    /// The longest prefix that all scopes share. Every selected key starts with it.
    pub fn common_prefix(&self) -> &[u8] {
        let mut common = self.scopes.first().map(Scope::bytes).unwrap_or_default();
        for scope in &self.scopes {
            common = &common[..common_prefix_length(common, scope.bytes())];
        }
        common
    }

    /// Scopes with the same keys, each key in only one of them.
    pub fn disjoint_scopes(&self) -> Vec<&Scope> {
        // A prefix sorts before every scope that it covers.
        let mut sorted: Vec<&Scope> = self.scopes.iter().collect();
        sorted.sort();

        let mut disjoint: Vec<&Scope> = vec![];
        for scope in sorted {
            let is_covered = disjoint.iter().any(|kept| kept.contains(scope.bytes()));
            if !is_covered {
                disjoint.push(scope);
            }
        }
        disjoint
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(text: &str) -> Scope {
        Scope::Prefix(text.into())
    }

    fn key(text: &str) -> Scope {
        Scope::Key(text.into())
    }

    #[test]
    fn overlapping_scopes_are_read_once() {
        let scopes = vec![key("/a/"), prefix("/a/b"), key("/c"), prefix("/a/"), key("/c"), key("/cd")];
        let selection = Selection { scopes, excluded: vec!["/a/x".into()] };
        assert_eq!(selection.disjoint_scopes(), [&prefix("/a/"), &key("/c"), &key("/cd")]);
        assert_eq!(selection.common_prefix(), b"/");
        let selected = ["/a/b", "/a/xy", "/c", "/ce"].map(|key| selection.contains(key.as_bytes()));
        assert_eq!(selected, [true, false, true, false]);
    }

    #[test]
    fn a_mistyped_scope_gets_the_nearest_one() {
        let keys = ["/app/config", "/registry/pods/shop/a", "/registry/secrets/shop/s"];
        for (wanted, nearest) in [
            (prefix("app/"), prefix("/app/")),
            (prefix("/registry/secret/shop/"), prefix("/registry/secrets/shop/")),
            (key("/app/confg"), key("/app/config")),
            (key("/registry/pods"), prefix("/registry/pods/")),
        ] {
            assert_eq!(wanted.nearest(keys.iter().map(|key| key.as_bytes())), Some(nearest));
        }
    }
}

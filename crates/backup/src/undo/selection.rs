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
            Self::Key(own) => key == own.as_slice(),
        }
    }

    /// The most similar scope that has one of `keys`. `None` if there are no keys.
    pub fn nearest<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let wanted = &self.bytes()[..self.bytes().len().min(COMPARED_BYTES_MAX)];
        let mut best: Option<(usize, usize, &[u8])> = None;
        let mut previous: Option<&[u8]> = None;
        for key in keys {
            // Long enough for a forgotten segment.
            let start = &key[..key.len().min(wanted.len() + 16)];
            if previous.replace(start) != Some(start) {
                let (distance, length) = nearest_start(wanted, start);
                if best.is_none_or(|(least, ..)| distance < least) {
                    best = Some((distance, length, key));
                }
            }
        }
        let (_, length, key) = best?;
        let slash = (length.max(2) - 1..key.len()).find(|at| key[*at] == b'/');
        Some(match (slash, self) {
            (Some(slash), _) => Self::Prefix(key[..=slash].to_vec()),
            (None, Self::Prefix(_)) => Self::Prefix(key.to_vec()),
            (None, Self::Key(_)) => Self::Key(key.to_vec()),
        })
    }
}

/// The least edit distance from `wanted` to a start of `key`, and the length of the longest such start.
fn nearest_start(wanted: &[u8], key: &[u8]) -> (usize, usize) {
    let mut row: Vec<usize> = (0..=key.len()).collect();
    for byte in wanted {
        let mut diagonal = row[0];
        row[0] += 1;
        for (at, other) in key.iter().enumerate() {
            let distance = (diagonal + usize::from(byte != other)).min(row[at] + 1).min(row[at + 1] + 1);
            diagonal = std::mem::replace(&mut row[at + 1], distance);
        }
    }
    let starts = row.into_iter().enumerate().rev().map(|(length, distance)| (distance, length));
    starts.min_by_key(|start| start.0).unwrap_or_default()
}

/// The keys that are in a scope, and start with no excluded prefix.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub scopes: Vec<Scope>,
    pub excluded: Vec<Vec<u8>>,
}

impl Selection {
    pub fn contains(&self, key: &[u8]) -> bool {
        self.scopes.iter().any(|scope| scope.contains(key)) && !self.excludes(key)
    }

    pub fn excludes(&self, key: &[u8]) -> bool {
        self.excluded.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Every selected key starts with it.
    pub fn common_prefix(&self) -> &[u8] {
        let mut common = self.scopes.first().map(Scope::bytes).unwrap_or_default();
        for scope in &self.scopes {
            common = &common[..common.iter().zip(scope.bytes()).take_while(|(a, b)| a == b).count()];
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
            if !disjoint.iter().any(|kept| kept.contains(scope.bytes())) {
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

//! Many keys in one buffer.

/// One long key must not reserve its size for all the others.
const EXPECTED_KEY_BYTES_MAX: usize = 128;

/// Keys that were copied out of the store, without an allocation or a reference count for each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyList {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl KeyList {
    /// The keys, in the order in which they were collected.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(&0).chain(&self.ends);
        starts.zip(&self.ends).map(|(&start, &end)| &self.bytes[start..end])
    }

    /// Whether it has no key.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }
}

impl<'a> FromIterator<&'a [u8]> for KeyList {
    fn from_iter<Keys: IntoIterator<Item = &'a [u8]>>(keys: Keys) -> Self {
        let mut keys = keys.into_iter().peekable();
        let count = keys.size_hint().0;
        // Keys tend to be alike, and growing would copy them all again.
        let expected_bytes = count * keys.peek().map_or(0, |key| key.len().min(EXPECTED_KEY_BYTES_MAX));

        let mut list = Self { bytes: Vec::with_capacity(expected_bytes), ends: Vec::with_capacity(count) };
        for key in keys {
            list.bytes.extend_from_slice(key);
            list.ends.push(list.bytes.len());
        }
        list
    }
}

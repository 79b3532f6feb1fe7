//! Many keys in one buffer.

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
        let mut list = Self::default();
        for key in keys {
            list.bytes.extend_from_slice(key);
            list.ends.push(list.bytes.len());
        }
        list
    }
}

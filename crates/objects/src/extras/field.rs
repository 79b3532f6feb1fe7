//! Typed access to `extra` that changes only what it is told to.
//!
//! The map remains the stored form, so unknown fields, malformed fields and the order of all fields survive a rewrite.

use crate::manifest::Extra;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use std::marker::PhantomData;

/// A struct of [`Field`]s. It deserializes from the stored fields, and serializes to the [`State`] of each.
pub(crate) trait Extras: Default + Serialize + DeserializeOwned {
    fn of(extra: &Extra) -> Self {
        Self::deserialize(extra).expect("a field accepts any value, or none")
    }

    /// A field that is replaced keeps its place, and a new one goes last.
    fn update(extra: &mut Extra, change: impl FnOnce(&mut Self)) {
        let mut fields = Self::of(extra);
        change(&mut fields);
        apply(json!(fields), extra);
    }
}

fn apply(states: Value, extra: &mut Extra) {
    for (name, state) in states.as_object().expect("extras are a struct") {
        match State::deserialize(state).expect("each member is a field") {
            State::Absent | State::Stored(_) => None,
            State::Set(value) => extra.insert(name.clone(), value),
            State::Removed => extra.shift_remove(name),
            State::SwapRemoved => extra.swap_remove(name),
        };
    }
}

/// An optional field. It is parsed on use, so that a malformed one affects no other.
pub(crate) struct Field<T>(State, PhantomData<T>);

#[derive(Serialize, Deserialize)]
enum State {
    Absent,
    Stored(Value),
    Set(Value),
    Removed,
    SwapRemoved,
}

impl<T: Serialize + DeserializeOwned> Field<T> {
    /// `None` if it is absent or malformed.
    pub(crate) fn get(&self) -> Option<T> {
        self.parse()?.ok()
    }

    /// `None` if it is absent.
    pub(crate) fn parse(&self) -> Option<serde_json::Result<T>> {
        self.json().map(T::deserialize)
    }

    /// The value, even if it is malformed.
    pub(crate) fn json(&self) -> Option<&Value> {
        match &self.0 {
            State::Stored(value) | State::Set(value) => Some(value),
            State::Absent | State::Removed | State::SwapRemoved => None,
        }
    }

    pub(crate) fn set(&mut self, value: &T) {
        self.0 = State::Set(json!(value));
    }

    /// The other fields keep their order.
    pub(crate) fn remove(&mut self) {
        self.0 = State::Removed;
    }

    /// The object's last field takes its place.
    pub(crate) fn swap_remove(&mut self) {
        self.0 = State::SwapRemoved;
    }
}

impl<T> Default for Field<T> {
    fn default() -> Self {
        Self(State::Absent, PhantomData)
    }
}

impl<'de, T> Deserialize<'de> for Field<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(State::Stored(Value::deserialize(deserializer)?), PhantomData))
    }
}

impl<T> Serialize for Field<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

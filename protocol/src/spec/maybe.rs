//! A wrapper for objects in a spec that clients may omit.

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An object that a client may omit. If absent, it reads as its zero value, equals that value, and is omitted from
/// responses too.
#[derive(Debug, Clone, Copy, Default)]
pub struct Maybe<T> {
    is_set: bool,
    value: T,
}

impl<T: Default + PartialEq> Maybe<T> {
    /// Returns true if the client omitted the object and it still has its zero value.
    pub fn is_absent(&self) -> bool {
        !self.is_set && self.value == T::default()
    }
}

impl<T> From<T> for Maybe<T> {
    fn from(value: T) -> Self {
        Self {
            is_set: true,
            value,
        }
    }
}

impl<T> Deref for Maybe<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Maybe<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T: PartialEq> PartialEq for Maybe<T> {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl<T: Eq> Eq for Maybe<T> {}

impl<T: Serialize> Serialize for Maybe<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.value.serialize(serializer)
    }
}

impl<'de, T: Default + Deserialize<'de>> Deserialize<'de> for Maybe<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Option::<T>::deserialize(deserializer)? {
            Some(value) => Ok(Self::from(value)),
            None => Ok(Self::default()),
        }
    }
}

//! Zero values of the fields that a response omits.
//!
//! The API omits fields with zero values. Go clients know the types and fill these fields in; templates here must do
//! the same. The fields of a type are found by deserializing it without input and recording what it asks for.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::value::MapDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, MapAccess, SeqAccess,
    Visitor,
};
use serde::forward_to_deserialize_any;
use serde_json::{Map, Value};

use super::{JsonError, VariantName};

/// The fields of a type and of all types within it, with their zero values.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ZeroValues {
    /// Zero values, by the name of the field that holds the object (empty at the top) and the field's own name.
    fields: BTreeMap<(&'static str, &'static str), Value>,
    /// Names of the fields that hold maps, whose keys the user chooses.
    maps: BTreeSet<&'static str>,
    /// Fields whose type accepts any value, so that nothing is known about their content.
    opaque: BTreeSet<(&'static str, &'static str)>,
}

impl ZeroValues {
    /// Returns the fields of a type. If the type cannot be deserialized from zero values, some fields are missing.
    pub fn of_type<T: DeserializeOwned>() -> Self {
        let mut zeros = Self::default();
        let read = T::deserialize(Probe {
            parent: "",
            name: "",
            zeros: &mut zeros,
            zero: &mut Value::Null,
        });
        debug_assert!(read.is_ok(), "{:?}", read.err());
        zeros
    }

    /// Returns the zero value of the field `name` in the object that the field `parent` holds; `None` if there is no
    /// such field. Falls back to any field of that name, because the parent is not known inside a loop.
    pub fn get(&self, parent: &str, name: &str) -> Option<Value> {
        if self.maps.contains(parent) {
            return Some(Value::Null);
        }

        let (_, zero) = self
            .fields
            .get_key_value(&(parent, name))
            .or_else(|| self.fields.iter().find(|((_, field), _)| *field == name))?;
        Some(zero.clone())
    }

    /// Returns the names of all fields as `(parent, name)`, where `parent` is the field that holds the object.
    pub fn names(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.fields.keys().copied()
    }

    /// Returns true if the type accepts any value for a field, as [`super::Unsupported`] does.
    pub fn is_opaque(&self, parent: &str, name: &str) -> bool {
        self.opaque.contains(&(parent, name))
    }
}

/// A deserializer that supplies zero values and records the fields that a type asks for.
struct Probe<'a> {
    /// Name of the field that holds the object that this field belongs to.
    parent: &'static str,
    /// Name of the field that is read.
    name: &'static str,
    zeros: &'a mut ZeroValues,
    zero: &'a mut Value,
}

macro_rules! with_zero {
    ($($method:ident $visit:ident $zero:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
            *self.zero = Value::from($zero);
            visitor.$visit($zero)
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = JsonError;

    with_zero! {
        deserialize_bool visit_bool false;
        deserialize_i8 visit_i8 0;
        deserialize_i16 visit_i16 0;
        deserialize_i32 visit_i32 0;
        deserialize_i64 visit_i64 0;
        deserialize_u8 visit_u8 0;
        deserialize_u16 visit_u16 0;
        deserialize_u32 visit_u32 0;
        deserialize_u64 visit_u64 0;
        // Go writes a whole number without a fraction.
        deserialize_f32 visit_i8 0;
        deserialize_f64 visit_i8 0;
        deserialize_str visit_str "";
        deserialize_string visit_str "";
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        self.zeros.opaque.insert((self.parent, self.name));
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        // The value is absent, but the type inside the option has fields to record.
        visitor.visit_some(Probe {
            zero: &mut Value::Null,
            ..self
        })
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        *self.zero = Value::Array(Vec::new());
        visitor.visit_seq(OneItem(Some(self)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        *self.zero = Value::Object(Map::new());
        self.zeros.maps.insert(self.name);
        visitor.visit_map(MapDeserializer::new(std::iter::empty::<(&str, &str)>()))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        *self.zero = Value::Object(Map::new());
        visitor.visit_map(AllFields {
            parent: self.name,
            fields: fields.iter(),
            next: "",
            zeros: self.zeros,
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        *self.zero = Value::from("");
        let first = variants.first().copied().unwrap_or_default();
        visitor.visit_enum(VariantName(first.to_owned()))
    }

    forward_to_deserialize_any! {
        i128 u128 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

/// A list of one item, from which the type of the items is learned.
struct OneItem<'a>(Option<Probe<'a>>);

impl<'de> SeqAccess<'de> for OneItem<'_> {
    type Error = JsonError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, JsonError> {
        let Some(list) = self.0.take() else {
            return Ok(None);
        };
        let item = seed.deserialize(Probe {
            zero: &mut Value::Null,
            ..list
        })?;
        Ok(Some(item))
    }
}

/// An object that has every field.
struct AllFields<'a> {
    parent: &'static str,
    fields: std::slice::Iter<'static, &'static str>,
    next: &'static str,
    zeros: &'a mut ZeroValues,
}

impl<'de> MapAccess<'de> for AllFields<'_> {
    type Error = JsonError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, JsonError> {
        let Some(name) = self.fields.next() else {
            return Ok(None);
        };
        self.next = name;
        seed.deserialize((*name).into_deserializer()).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, JsonError> {
        let mut zero = Value::Null;
        let value = seed.deserialize(Probe {
            parent: self.parent,
            name: self.next,
            zeros: self.zeros,
            zero: &mut zero,
        })?;
        self.zeros.fields.insert((self.parent, self.next), zero);
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::docker_api::Service;

    #[test]
    fn zero_values_cover_all_fields_of_a_type() {
        let zeros = ZeroValues::of_type::<Service>();
        for (parent, name, want) in [
            ("", "ID", Some(json!(""))),
            ("", "UpdateStatus", Some(json!(null))),
            ("UpdateStatus", "State", Some(json!(""))),
            ("ContainerSpec", "Env", Some(json!([]))),
            ("ContainerSpec", "TTY", Some(json!(false))),
            ("TaskTemplate", "ForceUpdate", Some(json!(0))),
            ("TaskTemplate", "Placement", Some(json!(null))),
            ("ContainerSpec", "Labels", Some(json!({}))),
            ("Labels", "any", Some(json!(null))),
            // The element type of a list that a template loops over.
            ("", "PublishedPort", Some(json!(0))),
            ("Spec", "Nmae", None),
        ] {
            assert_eq!(zeros.get(parent, name), want, "{parent}.{name}");
        }
    }
}

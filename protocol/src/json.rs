//! JSON by the rules of Go's decoder, which clients of Docker rely on.
//!
//! Field names are compared without regard to case, unknown fields are dropped, and `null` gives a field its zero
//! value. Source: Go, `encoding/json`, `Unmarshal`.

use std::fmt;

use serde::de::value::{MapDeserializer, SeqDeserializer, StringDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, IntoDeserializer,
    MapAccess, Unexpected, VariantAccess, Visitor,
};
use serde::{Deserialize, Serialize, forward_to_deserialize_any};
use serde_json::{Map, Value};

mod zero_values;

pub use zero_values::ZeroValues;

/// Error of deserializing JSON: the path of the field and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JsonError {
    path: String,
    reason: String,
}

impl JsonError {
    fn within(self, name: &str) -> Self {
        let path = if self.path.is_empty() {
            name.to_owned()
        } else {
            format!("{name}.{}", self.path)
        };
        Self { path, ..self }
    }
}

impl fmt::Display for JsonError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.path.is_empty() {
            f.write_str(&self.reason)
        } else {
            write!(f, "{}: {}", self.path, self.reason)
        }
    }
}

impl std::error::Error for JsonError {}

impl Error for JsonError {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self {
            path: String::new(),
            reason: reason.to_string(),
        }
    }
}

impl From<serde_json::Error> for JsonError {
    fn from(error: serde_json::Error) -> Self {
        Self::custom(error)
    }
}

/// Parses a JSON text by Go's rules.
pub fn read<T: DeserializeOwned>(json: &str) -> Result<T, JsonError> {
    read_value(serde_json::from_str(json)?)
}

/// Converts parsed JSON to a type by Go's rules.
pub fn read_value<T: DeserializeOwned>(value: Value) -> Result<T, JsonError> {
    T::deserialize(GoDeserializer(value))
}

/// Removes a field from an object and returns it, ignoring the case of its name; `None` if it is absent or `null`.
pub fn take(object: &mut Map<String, Value>, name: &str) -> Option<Value> {
    let key = if object.contains_key(name) {
        name.to_owned()
    } else {
        let key = object.keys().find(|key| key.eq_ignore_ascii_case(name))?;
        key.clone()
    };
    object.remove(&key).filter(|value| !value.is_null())
}

/// Returns the API's name for a variant of an enum; empty if the variant does not serialize to a string.
pub fn variant_name<T: Serialize>(value: &T) -> String {
    match serde_json::to_value(value) {
        Ok(Value::String(name)) => name,
        Ok(_) | Err(_) => String::new(),
    }
}

/// Returns true if a value is Go's zero value, or an object that only holds such values.
pub fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.values().all(is_zero),
    }
}

/// A deserializer for one value by Go's rules.
#[derive(Clone)]
struct GoDeserializer(Value);

impl<'de> IntoDeserializer<'de, JsonError> for GoDeserializer {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Defines methods that read `null` as the zero value.
macro_rules! with_zero {
    ($($method:ident $visit:ident $zero:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
            match self.0 {
                Value::Null => visitor.$visit($zero),
                value => Ok(value.$method(visitor)?),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for GoDeserializer {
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
        deserialize_f32 visit_f32 0.0;
        deserialize_f64 visit_f64 0.0;
        deserialize_str visit_str "";
        deserialize_string visit_str "";
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        Ok(self.0.deserialize_any(visitor)?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        if self.0.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        match self.0 {
            Value::Null => {
                visitor.visit_seq(SeqDeserializer::new(std::iter::empty::<GoDeserializer>()))
            }
            Value::Array(items) => {
                visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(GoDeserializer)))
            }
            other => Ok(other.deserialize_seq(visitor)?),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, JsonError> {
        match self.0 {
            Value::Null => {
                let entries = std::iter::empty::<(String, GoDeserializer)>();
                visitor.visit_map(MapDeserializer::new(entries))
            }
            Value::Object(entries) => {
                let entries = entries
                    .into_iter()
                    .map(|(name, entry)| (name, GoDeserializer(entry)));
                visitor.visit_map(MapDeserializer::new(entries))
            }
            other => Ok(other.deserialize_map(visitor)?),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        let members = match self.0 {
            Value::Null => Map::new(),
            Value::Object(members) => members,
            // Serde would read the array's items as the fields, in order.
            Value::Array(_) => return Err(JsonError::invalid_type(Unexpected::Seq, &visitor)),
            other => return Ok(other.deserialize_struct(name, fields, visitor)?),
        };

        visitor.visit_map(Fields {
            known: match_fields(members, fields).into_iter(),
            next: None,
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        let word = match self.0 {
            Value::Null => String::new(),
            Value::String(word) => word,
            other => return Ok(other.deserialize_enum(name, variants, visitor)?),
        };

        let known = variants
            .iter()
            .find(|variant| variant.eq_ignore_ascii_case(&word));
        visitor.visit_enum(VariantName(known.map_or(word, |known| (*known).to_owned())))
    }

    forward_to_deserialize_any! {
        i128 u128 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

/// Returns the members that match a field, each under the field's name. A `null` member is dropped. If two names match
/// one field, the exact one wins.
fn match_fields(
    members: Map<String, Value>,
    fields: &'static [&'static str],
) -> Vec<(&'static str, Value)> {
    let mut known: Vec<(&'static str, Value)> = Vec::new();
    for (name, value) in members.into_iter().filter(|(_, value)| !value.is_null()) {
        let Some(field) = fields
            .iter()
            .find(|field| field.eq_ignore_ascii_case(&name))
        else {
            continue;
        };

        match known.iter_mut().find(|(other, _)| other == field) {
            None => known.push((field, value)),
            Some((_, earlier)) if *field == name => *earlier = value,
            Some(_) => {}
        }
    }

    known
}

/// The known members of an object, as a serde map.
struct Fields {
    known: std::vec::IntoIter<(&'static str, Value)>,
    next: Option<(&'static str, Value)>,
}

impl<'de> MapAccess<'de> for Fields {
    type Error = JsonError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, JsonError> {
        self.next = self.known.next();
        let Some((name, _)) = &self.next else {
            return Ok(None);
        };
        seed.deserialize((*name).into_deserializer()).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, JsonError> {
        let (name, value) = self
            .next
            .take()
            .ok_or_else(|| JsonError::custom("a value without a name"))?;
        seed.deserialize(GoDeserializer(value))
            .map_err(|error| error.within(name))
    }
}

/// A variant of an enum, given by its name.
struct VariantName(String);

impl<'de> EnumAccess<'de> for VariantName {
    type Error = JsonError;
    type Variant = UnitVariant;

    fn variant_seed<V: DeserializeSeed<'de>>(
        self,
        seed: V,
    ) -> Result<(V::Value, UnitVariant), JsonError> {
        let word: StringDeserializer<JsonError> = self.0.into_deserializer();
        Ok((seed.deserialize(word)?, UnitVariant))
    }
}

/// The content of a variant, which is always empty.
struct UnitVariant;

impl<'de> VariantAccess<'de> for UnitVariant {
    type Error = JsonError;

    fn unit_variant(self) -> Result<(), JsonError> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, _: T) -> Result<T::Value, JsonError> {
        Err(JsonError::invalid_type(Unexpected::UnitVariant, &"a value"))
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, JsonError> {
        Err(JsonError::invalid_type(Unexpected::UnitVariant, &visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, JsonError> {
        Err(JsonError::invalid_type(Unexpected::UnitVariant, &visitor))
    }
}

/// A part of Docker's API that shoal does not support. Only records whether the client set it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Unsupported {
    /// True if the client sent something other than a zero value; the request is then refused.
    pub is_set: bool,
}

impl<'de> Deserialize<'de> for Unsupported {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer).map(|value| Self {
            is_set: !is_zero(&value),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone, Default, PartialEq, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Inner {
        count: u64,
        words: Vec<String>,
    }

    #[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Kind {
        #[default]
        #[serde(alias = "")]
        First,
        Second,
    }

    #[derive(Debug, Clone, Default, PartialEq, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Outer {
        name: String,
        #[serde(rename = "ID")]
        id: u16,
        inner: Inner,
        maybe: Option<Inner>,
        list: Vec<Inner>,
        map: BTreeMap<String, String>,
        kind: Kind,
        ratio: f64,
        on: bool,
        other: Unsupported,
    }

    #[test]
    fn objects_are_read_by_gos_rules() {
        let inner = |count: u64, words: &[&str]| Inner {
            count,
            words: words.iter().map(|&word| word.into()).collect(),
        };
        let some = |change: fn(&mut Outer)| {
            let mut outer = Outer::default();
            change(&mut outer);
            outer
        };
        for (json, want) in [
            ("null", Outer::default()),
            ("{}", Outer::default()),
            (
                r#"{"Name":null,"ID":null,"Inner":null,"Maybe":null,"List":null,"Map":null,"Kind":null,"Ratio":null,"On":null,"Other":null}"#,
                Outer::default(),
            ),
            (
                r#"{"name":"a","id":7,"KIND":"SECOND","ratio":1,"on":true}"#,
                Outer {
                    name: "a".into(),
                    id: 7,
                    kind: Kind::Second,
                    ratio: 1.0,
                    on: true,
                    ..Outer::default()
                },
            ),
            (
                r#"{"name":"wrong","Name":"right","Unknown":{"a":[1]}}"#,
                some(|outer| outer.name = "right".into()),
            ),
            (
                r#"{"inner":{"WORDS":["a",null],"Count":2}}"#,
                Outer {
                    inner: inner(2, &["a", ""]),
                    ..Outer::default()
                },
            ),
            (
                r#"{"Maybe":{}}"#,
                some(|outer| outer.maybe = Some(Inner::default())),
            ),
            (
                r#"{"List":[null,{"Count":1}]}"#,
                Outer {
                    list: vec![inner(0, &[]), inner(1, &[])],
                    ..Outer::default()
                },
            ),
            (
                r#"{"Map":{"a":null,"B":"c"}}"#,
                some(|outer| {
                    outer.map = [("a".into(), String::new()), ("B".into(), "c".into())].into();
                }),
            ),
            (r#"{"Kind":""}"#, Outer::default()),
            (r#"{"Other":{"a":[],"b":{"c":0}}}"#, Outer::default()),
            (
                r#"{"Other":{"a":1}}"#,
                some(|outer| outer.other.is_set = true),
            ),
        ] {
            assert_eq!(read::<Outer>(json).as_ref(), Ok(&want), "{json}");
        }
    }

    #[test]
    fn errors_name_the_path_of_the_field() {
        for (json, want) in [
            (
                r#"{"inner":{"words":["a",1]}}"#,
                "Inner.Words: invalid type: integer `1`, expected a string",
            ),
            (
                r#"{"ID":70000}"#,
                "ID: invalid value: integer `70000`, expected u16",
            ),
            (
                r#"{"ID":1.5}"#,
                "ID: invalid type: floating point `1.5`, expected u16",
            ),
            (
                r#"{"Kind":"third"}"#,
                "Kind: unknown variant `third`, expected one of",
            ),
            (
                r#"{"Map":[]}"#,
                "Map: invalid type: sequence, expected a map",
            ),
            ("[]", "invalid type: sequence, expected struct Outer"),
        ] {
            let error = read::<Outer>(json).unwrap_err().to_string();
            assert!(error.starts_with(want), "{json}: {error}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text: String) {
            let _ = read::<Outer>(&text);
        }
    }
}

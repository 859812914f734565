//! Makes up values of any type that can be deserialized, so that formats can be tested without a list of their parts.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::value::U32Deserializer;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, EnumAccess, IntoDeserializer, SeqAccess,
    VariantAccess, Visitor,
};

/// Number of values that are made up to find all variants.
const ATTEMPTS: u64 = 20_000;

/// Texts for fields of any meaning: some types accept only certain ones.
const TEXTS: [&str; 6] = ["", "a", "name", "10.1.2.0/24", "fd00:1:2:3::/64", "{}"];

/// Returns values of `T` that have each variant of each enum in it at least once, the same ones in each run. Values
/// that `is_valid` refuses are left out.
pub fn samples<T: DeserializeOwned>(is_valid: impl Fn(&T) -> bool) -> Vec<T> {
    let mut seen = BTreeSet::new();
    let mut values = Vec::new();
    for seed in 0..ATTEMPTS {
        let mut sampler = Sampler {
            state: seed,
            variants: BTreeSet::new(),
            depth: 0,
        };
        let Ok(value) = T::deserialize(&mut sampler) else {
            continue;
        };
        let is_new = values.is_empty() || !sampler.variants.is_subset(&seen);
        if is_new && is_valid(&value) {
            seen.append(&mut sampler.variants);
            values.push(value);
        }
    }
    values
}

/// A type refused what was made up for it.
#[derive(Debug)]
struct Refused;

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the type refuses this value")
    }
}

impl std::error::Error for Refused {}

impl de::Error for Refused {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

/// A deserializer that draws each value from a seed.
struct Sampler {
    state: u64,
    /// The variants that the value has: their enum's name and their number.
    variants: BTreeSet<(&'static str, u32)>,
    depth: usize,
}

impl Sampler {
    /// Returns a number below `limit`. The generator is SplitMix64.
    fn below(&mut self, limit: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }

    /// Returns the length of a list or text, which are shorter the deeper they are.
    fn length(&mut self) -> usize {
        let limit = if self.depth > 6 { 1 } else { 3 };
        self.below(limit) as usize
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $type:ty),+ $(,)?) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
            // Small numbers take one byte, and larger ones more.
            let limit = [2, 200, 70_000][self.below(3) as usize];
            visitor.$visit(self.below(limit) as $type)
        }
    )+};
}

impl<'de> de::Deserializer<'de> for &mut Sampler {
    type Error = Refused;

    numbers!(
        deserialize_i8 visit_i8 i8,
        deserialize_i16 visit_i16 i16,
        deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64,
        deserialize_i128 visit_i128 i128,
        deserialize_u8 visit_u8 u8,
        deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32,
        deserialize_u64 visit_u64 u64,
        deserialize_u128 visit_u128 u128,
        deserialize_f32 visit_f32 f32,
        deserialize_f64 visit_f64 f64,
    );

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        visitor.visit_bool(self.below(2) == 1)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        visitor.visit_char('c')
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        visitor.visit_str(TEXTS[self.below(TEXTS.len() as u64) as usize])
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        let length = self.length();
        visitor.visit_byte_buf((0..length).map(|_| self.below(256) as u8).collect())
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        if self.below(2) == 1 {
            visitor.visit_some(self)
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        let left = self.length();
        self.parts(left, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.parts(length, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.parts(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        let left = self.length();
        visitor.visit_map(Parts {
            sampler: self,
            left,
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.parts(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refused> {
        let number = self.below(variants.len() as u64) as u32;
        self.variants.insert((name, number));
        visitor.visit_enum(Variant {
            sampler: self,
            number,
        })
    }

    /// Formats that are not human-readable know what comes next, so nobody asks.
    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Refused> {
        Err(Refused)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Refused> {
        Err(Refused)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Refused> {
        Err(Refused)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl Sampler {
    fn parts<'de, V: Visitor<'de>>(
        &mut self,
        left: usize,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.depth += 1;
        let value = visitor.visit_seq(Parts {
            sampler: self,
            left,
        });
        self.depth -= 1;
        value
    }
}

/// The parts of a list, map or type that are still to come.
struct Parts<'a> {
    sampler: &'a mut Sampler,
    left: usize,
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Refused;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Refused> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.sampler).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

impl<'de> de::MapAccess<'de> for Parts<'_> {
    type Error = Refused;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Refused> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Refused> {
        seed.deserialize(&mut *self.sampler)
    }
}

/// One variant of an enum.
struct Variant<'a> {
    sampler: &'a mut Sampler,
    number: u32,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Refused;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Refused> {
        let number: U32Deserializer<Refused> = self.number.into_deserializer();
        Ok((seed.deserialize(number)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Refused;

    fn unit_variant(self) -> Result<(), Refused> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Refused> {
        seed.deserialize(self.sampler)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.sampler.parts(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.sampler.parts(fields.len(), visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Clone, PartialEq, Deserialize)]
    enum Kind {
        Plain,
        Number(u16),
        Named { name: String, more: Option<Inner> },
    }

    #[derive(Debug, Clone, PartialEq, Deserialize)]
    enum Inner {
        One,
        Two(BTreeMap<String, [u8; 2]>),
    }

    #[test]
    fn samples_have_each_variant_and_stay_the_same() {
        let values = samples::<Vec<Kind>>(|_| true);
        assert_eq!(values, samples::<Vec<Kind>>(|_| true));
        let all: Vec<&Kind> = values.iter().flatten().collect();
        assert!(all.contains(&&Kind::Plain));
        assert!(all.iter().any(|kind| matches!(kind, Kind::Number(_))));
        assert!(all.iter().any(|kind| matches!(
            kind,
            Kind::Named {
                more: Some(Inner::One),
                ..
            }
        )));
        assert!(all.iter().any(|kind| matches!(
            kind,
            Kind::Named {
                more: Some(Inner::Two(_)),
                ..
            }
        )));
    }

    #[test]
    fn refused_values_are_left_out() {
        assert!(
            samples::<Kind>(|kind| *kind != Kind::Plain)
                .iter()
                .all(|kind| *kind != Kind::Plain)
        );
    }
}

//! Schema evolution for bincode: trailing fields that an older version did not write decode as zero.
//!
//! bincode writes the fields of a type in order, without names. It writes false, `None`, empty strings and empty lists
//! as the byte 0, so a missing field decodes as one of these. Only the outermost type of a frame can gain fields, which
//! for an enum is the variant. Nested types have to be complete.

use std::cell::Cell;

use bincode::config::Config;
use bincode::de::DecoderImpl;
use bincode::de::read::Reader;
use bincode::error::DecodeError;
use bincode::serde::OwnedSerdeDecoder;
use serde::de::value::U32Deserializer;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserialize, de};

/// Upper bound on the zero bytes that replace one missing field. A type that needs more cannot be appended to another
/// one.
const FIELD_BYTES_MAX: usize = 64;

const ZERO_PADDING: [u8; FIELD_BYTES_MAX] = [0; FIELD_BYTES_MAX];

/// The unread part of a frame, shared with its decoder.
pub(super) struct Frame<'a> {
    remaining: Cell<&'a [u8]>,
    /// True once a field was missing.
    is_padded: Cell<bool>,
    /// The number of a message or value that this version does not know.
    unknown_variant: Cell<Option<u32>>,
}

impl<'a> Frame<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self {
            remaining: Cell::new(bytes),
            is_padded: Cell::new(false),
            unknown_variant: Cell::new(None),
        }
    }

    /// Decodes the value at the beginning of the frame.
    pub(super) fn read<T: de::DeserializeOwned>(
        &self,
        config: impl Config,
    ) -> Result<T, DecodeError> {
        let mut decoder = OwnedSerdeDecoder::from_reader(FrameReader(self), config);
        T::deserialize(Outermost {
            frame: self,
            decoder: &mut decoder,
        })
    }

    /// Returns the number of bytes that a later version added.
    pub(super) fn trailing_bytes(&self) -> usize {
        if self.is_padded.get() {
            0
        } else {
            self.remaining.get().len()
        }
    }

    /// Returns the index of the variant if this version does not know it.
    pub(super) fn unknown_variant(&self) -> Option<u32> {
        self.unknown_variant.get()
    }
}

struct FrameReader<'f, 'a>(&'f Frame<'a>);

impl Reader for FrameReader<'_, '_> {
    fn read(&mut self, bytes: &mut [u8]) -> Result<(), DecodeError> {
        let remaining = self.0.remaining.get();
        let Some((head, tail)) = remaining.split_at_checked(bytes.len()) else {
            return Err(DecodeError::UnexpectedEnd {
                additional: bytes.len() - remaining.len(),
            });
        };

        bytes.copy_from_slice(head);
        self.0.remaining.set(tail);
        Ok(())
    }

    fn peek_read(&mut self, count: usize) -> Option<&[u8]> {
        self.0.remaining.get().get(..count)
    }

    fn consume(&mut self, count: usize) {
        let remaining = self.0.remaining.get();
        let tail = remaining.get(count..).unwrap_or_default();
        self.0.remaining.set(tail);
    }
}

type Decoder<'f, 'a, C> = OwnedSerdeDecoder<DecoderImpl<FrameReader<'f, 'a>, C, ()>>;

/// Deserializes the outermost type of a frame.
struct Outermost<'d, 'f, 'a, C: Config> {
    frame: &'f Frame<'a>,
    decoder: &'d mut Decoder<'f, 'a, C>,
}

impl<C: Config> Outermost<'_, '_, '_, C> {
    fn fields<'de, V: Visitor<'de>>(
        self,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_seq(Fields {
            outermost: self,
            count,
            next: 0,
        })
    }
}

/// Forwards the types that have no fields to bincode's deserializer.
macro_rules! forward {
    ($($method:ident($($argument:ident: $type:ty),*))+) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, DecodeError> {
            self.decoder.as_deserializer().$method($($argument,)* visitor)
        }
    )+};
}

impl<'de, C: Config> Deserializer<'de> for Outermost<'_, '_, '_, C> {
    type Error = DecodeError;

    forward! {
        deserialize_any() deserialize_bool() deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64()
        deserialize_i128() deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64() deserialize_char() deserialize_str() deserialize_string()
        deserialize_bytes() deserialize_byte_buf() deserialize_option() deserialize_unit() deserialize_seq()
        deserialize_map() deserialize_identifier() deserialize_ignored_any()
        deserialize_unit_struct(name: &'static str) deserialize_tuple(count: usize)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.fields(count, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.fields(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_enum(Variant {
            outermost: self,
            count: variants.len(),
        })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The fields of the outermost type.
struct Fields<'d, 'f, 'a, C: Config> {
    outermost: Outermost<'d, 'f, 'a, C>,
    count: usize,
    next: usize,
}

impl<'de, C: Config> SeqAccess<'de> for Fields<'_, '_, '_, C> {
    type Error = DecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, DecodeError> {
        if self.next == self.count {
            return Ok(None);
        }

        let Outermost { frame, decoder } = &mut self.outermost;
        // No version writes a type without its first field.
        if self.next > 0 && (frame.is_padded.get() || frame.remaining.get().is_empty()) {
            frame.is_padded.set(true);
            frame.remaining.set(&ZERO_PADDING);
        }

        self.next += 1;
        seed.deserialize(decoder.as_deserializer()).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.count - self.next)
    }
}

/// The outermost type, if it is an enum.
struct Variant<'d, 'f, 'a, C: Config> {
    outermost: Outermost<'d, 'f, 'a, C>,
    count: usize,
}

impl<'de, 'd, 'f, 'a, C: Config> EnumAccess<'de> for Variant<'d, 'f, 'a, C> {
    type Error = DecodeError;
    type Variant = Outermost<'d, 'f, 'a, C>;

    fn variant_seed<V: DeserializeSeed<'de>>(
        self,
        seed: V,
    ) -> Result<(V::Value, Self::Variant), DecodeError> {
        let number = u32::deserialize(self.outermost.decoder.as_deserializer())?;
        if number as usize >= self.count {
            self.outermost.frame.unknown_variant.set(Some(number));
        }
        let number: U32Deserializer<DecodeError> = number.into_deserializer();
        Ok((seed.deserialize(number)?, self.outermost))
    }
}

impl<'de, C: Config> VariantAccess<'de> for Outermost<'_, '_, '_, C> {
    type Error = DecodeError;

    fn unit_variant(self) -> Result<(), DecodeError> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(
        self,
        seed: T,
    ) -> Result<T::Value, DecodeError> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.fields(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        self.fields(fields.len(), visitor)
    }
}

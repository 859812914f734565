//! The wire codec: the only module that depends on bincode.
//!
//! Every frame begins with [`VERSION`]. Decoding is limited in size and never panics. bincode is unmaintained
//! (RUSTSEC-2025-0141); replacing it changes this module alone.
//!
//! New fields are only appended, so that nodes of two versions understand each other. Fields that a frame lacks decode
//! as zero, which has to mean the behaviour from before the field existed. Trailing bytes are fields of a later
//! version. [`decode`] reports them, because this node would drop them if it wrote the value again; [`decode_lenient`]
//! ignores them.

use serde::Serialize;
use serde::de::DeserializeOwned;

mod schema_evolution;

use schema_evolution::Frame;

/// First byte of every frame. Raised when a message changes in a way that older nodes cannot read.
pub const VERSION: u8 = 1;

/// Size limit of a frame in bytes. Longer frames are neither sent nor read.
pub const FRAME_BYTES_MAX: usize = 1 << 20;

/// Error of encoding or decoding a frame. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The frame is empty.
    #[error("frame is empty")]
    Empty,
    /// The sender uses another version of the protocol.
    #[error("frame has version {theirs}, but this node uses version {VERSION}")]
    Version {
        /// The version byte that was received.
        theirs: u8,
    },
    /// The frame or value is larger than [`FRAME_BYTES_MAX`].
    #[error("frame of {bytes} bytes is larger than the limit of {FRAME_BYTES_MAX}")]
    TooLarge {
        /// Size of the frame in bytes.
        bytes: usize,
    },
    /// A later version added fields to the type.
    #[error("{bytes} bytes were added by a later version")]
    UnknownFields {
        /// Size of these fields in bytes.
        bytes: usize,
    },
    /// A later version added this kind of message.
    #[error("message number {number} is not known to this version")]
    UnknownVariant {
        /// The number of the kind, from 0.
        number: u32,
    },
    /// The bytes are not a value of the expected type.
    #[error("frame is malformed: {reason}")]
    Malformed {
        /// The decoder's own error text.
        reason: String,
    },
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<FRAME_BYTES_MAX>()
}

/// Encodes `value` as one frame.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut frame = vec![VERSION];
    bincode::serde::encode_into_std_write(value, &mut frame, config()).map_err(|error| {
        CodecError::Malformed {
            reason: error.to_string(),
        }
    })?;
    if frame.len() > FRAME_BYTES_MAX {
        return Err(CodecError::TooLarge { bytes: frame.len() });
    }

    Ok(frame)
}

/// Encodes a value and truncates its last `bytes`, which belong to fields that older versions do not know. These fields
/// must be zero. Versions that reject trailing bytes can then read the frame.
pub fn encode_truncated<T: Serialize>(bytes: usize, value: &T) -> Result<Vec<u8>, CodecError> {
    let mut frame = encode(value)?;
    let cut = frame.split_off(frame.len().saturating_sub(bytes));
    debug_assert!(
        cut.iter().all(|byte| *byte == 0),
        "a field that was left out has a value"
    );
    Ok(frame)
}

/// Decodes one frame. Fails with [`CodecError::UnknownFields`] if it has fields that this version does not know.
pub fn decode<T: DeserializeOwned>(frame: &[u8]) -> Result<T, CodecError> {
    match decode_with_trailing(frame)? {
        (value, 0) => Ok(value),
        (_, bytes) => Err(CodecError::UnknownFields { bytes }),
    }
}

/// Decodes one frame and ignores fields that this version does not know. Use it only for values that this node never
/// writes back.
pub fn decode_lenient<T: DeserializeOwned>(frame: &[u8]) -> Result<T, CodecError> {
    decode_with_trailing(frame).map(|(value, _)| value)
}

/// Encodes a message for another process of the same executable. It has neither a version nor the limit of a frame.
pub fn encode_local<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).map_err(|error| {
        CodecError::Malformed {
            reason: error.to_string(),
        }
    })
}

/// Decodes such a message. It gives no reason for a failure, as that could quote the message.
pub fn decode_local<T: DeserializeOwned, const BYTES_MAX: usize>(body: &[u8]) -> Option<T> {
    let config = bincode::config::standard().with_limit::<BYTES_MAX>();
    let (value, used) = bincode::serde::decode_from_slice(body, config).ok()?;
    (used == body.len()).then_some(value)
}

/// Decodes a value, and returns it with the size of the fields that a later version added.
fn decode_with_trailing<T: DeserializeOwned>(frame: &[u8]) -> Result<(T, usize), CodecError> {
    if frame.len() > FRAME_BYTES_MAX {
        return Err(CodecError::TooLarge { bytes: frame.len() });
    }
    let (&version, body) = frame.split_first().ok_or(CodecError::Empty)?;
    if version != VERSION {
        return Err(CodecError::Version { theirs: version });
    }

    let frame = Frame::new(body);
    match frame.read(config()) {
        Ok(value) => Ok((value, frame.trailing_bytes())),
        Err(error) => Err(match frame.unknown_variant() {
            Some(number) => CodecError::UnknownVariant { number },
            None => CodecError::Malformed {
                reason: error.to_string(),
            },
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
    struct First {
        id: [u8; 16],
        name: String,
        list: Vec<u32>,
    }

    /// The same type after fields of every kind were added.
    #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
    struct Second {
        id: [u8; 16],
        name: String,
        list: Vec<u32>,
        on: bool,
        note: Option<String>,
        kind: Option<First>,
        map: BTreeMap<String, u64>,
        at: u64,
        key: [u8; 32],
        inner: First,
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    enum Old {
        Plain,
        Named { name: String },
        Inner(First),
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    enum New {
        Plain,
        Named { name: String, at: u64 },
        Inner(Box<Second>),
        Further(u8),
    }

    fn first() -> First {
        First {
            id: [7; 16],
            name: "ab".to_owned(),
            list: vec![1, 0],
        }
    }

    fn second() -> Second {
        let First { id, name, list } = first();
        Second {
            id,
            name,
            list,
            ..Second::default()
        }
    }

    #[test]
    fn fields_that_a_frame_lacks_are_zero() {
        let frame = encode(&first()).unwrap();
        assert_eq!(decode(&frame), Ok(second()));
        assert_eq!(decode_lenient(&frame), Ok(second()));
        let added = encode(&second()).unwrap().len() - frame.len();
        assert_eq!(
            encode_truncated(added, &second()),
            Ok(frame),
            "what older versions read"
        );
    }

    #[test]
    fn fields_that_were_added_later_are_ignored_only_on_request() {
        for newer in [
            second(),
            Second {
                at: 300,
                key: [1; 32],
                ..second()
            },
        ] {
            let frame = encode(&newer).unwrap();
            let bytes = frame.len() - encode(&first()).unwrap().len();
            assert_eq!(
                decode::<First>(&frame),
                Err(CodecError::UnknownFields { bytes })
            );
            assert_eq!(decode_lenient(&frame), Ok(first()));
        }
    }

    #[test]
    fn variants_gain_fields_and_unknown_ones_are_reported() {
        let named = |name: &str| name.to_owned();
        for (old, new) in [
            (Old::Plain, New::Plain),
            (
                Old::Named { name: named("a") },
                New::Named {
                    name: named("a"),
                    at: 0,
                },
            ),
            (Old::Inner(first()), New::Inner(Box::new(second()))),
        ] {
            assert_eq!(decode(&encode(&old).unwrap()), Ok(new.clone()));
            assert_eq!(decode_lenient(&encode(&new).unwrap()), Ok(old));
        }
        assert_eq!(
            decode_lenient::<Old>(&encode(&New::Further(9)).unwrap()),
            Err(CodecError::UnknownVariant { number: 3 })
        );
    }

    /// Only whole fields may be missing.
    #[test]
    fn a_frame_truncated_inside_a_field_is_refused() {
        let frame = encode(&first()).unwrap();
        let ends = [1 + 16, 1 + 16 + 3, frame.len()];
        for length in 1..=frame.len() {
            let read = decode::<First>(&frame[..length]);
            assert_eq!(
                read.is_ok(),
                ends.contains(&length),
                "{length} bytes: {read:?}"
            );
        }
    }

    #[test]
    fn a_frame_survives_the_round_trip() {
        let value = (7u64, "hello".to_owned(), vec![1u8, 2]);
        assert_eq!(
            decode::<(u64, String, Vec<u8>)>(&encode(&value).unwrap()).unwrap(),
            value
        );
    }

    #[test]
    fn golden_bytes() {
        assert_eq!(
            encode(&(300u64, "ab".to_owned())).unwrap(),
            [1, 251, 44, 1, 2, b'a', b'b']
        );
    }

    #[test]
    fn bad_frames_are_refused() {
        assert_eq!(decode::<u8>(&[]), Err(CodecError::Empty));
        assert_eq!(
            decode::<u8>(&[9, 1]),
            Err(CodecError::Version { theirs: 9 })
        );
        assert_eq!(
            decode::<u8>(&[VERSION, 1, 2]),
            Err(CodecError::UnknownFields { bytes: 1 })
        );
        assert_matches!(decode::<u8>(&[VERSION]), Err(CodecError::Malformed { .. }));
        assert_matches!(
            decode::<u64>(&vec![VERSION; FRAME_BYTES_MAX + 1]),
            Err(CodecError::TooLarge { .. })
        );
        // A vector that claims 2^60 bytes is refused before anything is allocated.
        assert_matches!(
            decode::<Vec<u8>>(&[VERSION, 253, 0, 0, 0, 0, 0, 0, 0, 16]),
            Err(CodecError::Malformed { .. })
        );
    }
}

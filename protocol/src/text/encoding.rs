//! Decodes text files: UTF-8 with or without a byte order mark, and UTF-16, which editors and shells on Windows write.
//! Lines may end with a carriage return alone, as on old Macs.

use std::borrow::Cow;
use std::io;
use std::string::FromUtf16Error;

/// Error for a file whose encoding is not supported.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{cause}: save the file with the encoding UTF-8")]
pub struct EncodingError {
    /// Line of the first invalid byte, counted from one; 0 if it is not known.
    pub line: usize,
    cause: &'static str,
}

impl From<EncodingError> for io::Error {
    fn from(error: EncodingError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Returns the text of a file, without a byte order mark. In a file without line feeds, carriage returns are converted
/// to line feeds.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        [0xff, 0xfe, rest @ ..] => utf16(String::from_utf16le(rest)),
        [0xfe, 0xff, rest @ ..] => utf16(String::from_utf16be(rest)),
        _ => utf8(bytes),
    }?;

    if text.contains('\n') {
        return Ok(text);
    }
    Ok(Cow::Owned(text.replace('\r', "\n")))
}

fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    if bytes.contains(&0) {
        return Err(EncodingError {
            line: 0,
            cause: "the text contains NUL bytes, as UTF-16 does",
        });
    }

    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(Cow::Borrowed(text)),
        Err(error) => {
            let valid = &bytes[..error.valid_up_to()];
            let line_feeds = valid.iter().filter(|byte| **byte == b'\n').count();
            Err(EncodingError {
                line: 1 + line_feeds,
                cause: "the text is not UTF-8",
            })
        }
    }
}

fn utf16(decoded: Result<String, FromUtf16Error>) -> Result<Cow<'static, str>, EncodingError> {
    decoded.map(Cow::Owned).map_err(|_| EncodingError {
        line: 0,
        cause: "the text is invalid UTF-16",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_encodings_are_decoded_or_named_in_the_error() {
        let little: Vec<u8> = "\u{feff}a: é\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        let big: Vec<u8> = "\u{feff}a: é\r\n"
            .encode_utf16()
            .flat_map(u16::to_be_bytes)
            .collect();
        for bytes in [
            "a: é\r\n".as_bytes(),
            "\u{feff}a: é\r\n".as_bytes(),
            &little,
            &big,
        ] {
            assert_eq!(decode(bytes).unwrap(), "a: é\r\n");
        }
        assert_eq!(decode(b"A=1\rB=2\r").unwrap(), "A=1\nB=2\n");
        assert_eq!(decode(b"A=1\r2\n").unwrap(), "A=1\r2\n");
        for (bytes, line, want) in [
            (&little[2..], 0, "as UTF-16 does"),
            (&little[..7], 0, "invalid UTF-16"),
            (
                b"a: b\nc: caf\xe9\n",
                2,
                "save the file with the encoding UTF-8",
            ),
        ] {
            let error = decode(bytes).unwrap_err();
            assert!(
                error.to_string().contains(want) && error.line == line,
                "{error:?}"
            );
        }
    }
}

//! The content of a file as text.

use std::borrow::Cow;

use shoal_protocol::text;

use crate::error::Fault;

/// Upper bound on the size of a Compose file in bytes.
pub const FILE_BYTES_MAX: usize = 4 << 20;

/// Returns the text of a file, in whichever encoding an editor has saved it.
pub(crate) fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, Fault> {
    if bytes.len() > FILE_BYTES_MAX {
        return Err(Fault::new(0, format!("the file is larger than {FILE_BYTES_MAX} bytes")));
    }
    text::decode(bytes).map_err(|error| Fault::new(error.line, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_are_too_large_or_no_text_are_refused() {
        assert!(decode(&vec![b' '; FILE_BYTES_MAX + 1]).unwrap_err().reason.contains("larger than 4194304 bytes"));
        assert_eq!(decode(b"a: b\nc: caf\xe9\n").unwrap_err().line, 2);
    }
}

//! Masks the values of secrets in text that a task has printed. Pure.

use std::collections::HashMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use zeroize::Zeroizing;

const MASK: &str = "***";

/// The shortest part of a secret that is masked. Programs cut values off, or print only the password of a URL.
const PART_BYTES_MIN: usize = 8;

/// What is escaped in the query of a URL. Source: RFC 3986, 2.3.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Returns `text` without the `secrets` and their parts, whether plain, escaped for a URL or in Base64.
pub(super) fn mask(text: &str, secrets: &[Zeroizing<Vec<u8>>]) -> String {
    let mut is_hidden = vec![false; text.len()];
    for secret in secrets {
        for spelling in spellings(secret.trim_ascii()) {
            hide(text.as_bytes(), &spelling, &mut is_hidden);
        }
    }

    let mut masked = String::new();
    let mut follows_mask = false;
    for (start, char) in text.char_indices() {
        let is_masked = is_hidden[start..start + char.len_utf8()].contains(&true);
        if !is_masked {
            masked.push(char);
        } else if !follows_mask {
            masked.push_str(MASK);
        }
        follows_mask = is_masked;
    }
    masked
}

fn spellings(secret: &[u8]) -> Vec<Zeroizing<Vec<u8>>> {
    let escaped = percent_encode(secret, RESERVED).to_string();
    let mut spellings = vec![secret.to_vec(), escaped.into_bytes()];

    // Base64 encodes groups of three bytes, so its digits depend on what precedes the secret, such as a user's name.
    for skipped in 0..3 {
        let rest = secret.get(skipped..).unwrap_or_default();
        let groups = &rest[..rest.len() / 3 * 3];
        spellings.push(BASE64_STANDARD_NO_PAD.encode(groups).into_bytes());
    }
    spellings.into_iter().map(Zeroizing::new).collect()
}

/// Marks the bytes of `text` that are a part of `value`.
fn hide(text: &[u8], value: &[u8], is_hidden: &mut [bool]) {
    let length = value.len().min(PART_BYTES_MIN);
    if length == 0 {
        return;
    }

    // The text is short and the value may be long, so the text is indexed.
    let mut starts: HashMap<&[u8], Vec<usize>> = HashMap::new();
    for (start, part) in text.windows(length).enumerate() {
        starts.entry(part).or_default().push(start);
    }
    for part in value.windows(length) {
        for start in starts.remove(part).unwrap_or_default() {
            is_hidden[start..start + length].fill(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_masked_in_its_usual_spellings() {
        for (secret, text, want) in [
            (
                "herring-4711\n",
                "GET /?key=herring-4711: 404",
                "GET /?key=***: 404",
            ),
            ("herring-4711", "cut off: herring-47", "cut off: ***"),
            ("pin", "wrong pin", "wrong ***"),
            ("a+b/c=d e", "?key=a%2Bb%2Fc%3Dd%20e", "?key=***"),
            (
                "herring-4711",
                "Basic YWRhOmhlcnJpbmctNDcxMQ==",
                "Basic YWRhOmhl***MQ==",
            ),
            (
                "postgres://app:swordfish@db",
                "rejected: swordfish",
                "rejected: ***",
            ),
            ("grüße-4711", "ü: grüße-4711", "ü: ***"),
            ("herring-4711", "connection refused", "connection refused"),
            ("\n", "connection refused", "connection refused"),
        ] {
            let secrets = [Zeroizing::new(secret.as_bytes().to_vec())];
            assert_eq!(mask(text, &secrets), want);
        }
    }
}

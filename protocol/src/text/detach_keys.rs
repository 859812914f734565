//! The key sequence that detaches from a process without stopping it. Source: moby/term, `ToBytes` and
//! `NewEscapeProxy`.

use std::str::FromStr;

/// A sequence of keys, as the bytes that a terminal sends for them. Never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetachKeys(Vec<u8>);

impl Default for DetachKeys {
    /// Returns ctrl-p, ctrl-q.
    fn default() -> Self {
        Self(vec![16, 17])
    }
}

/// Error for a string that is not a sequence of keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected keys such as 'ctrl-p,ctrl-q' or 'ctrl-a,d'")]
pub struct DetachKeysError;

impl FromStr for DetachKeys {
    type Err = DetachKeysError;

    fn from_str(text: &str) -> Result<Self, DetachKeysError> {
        let keys: Option<Vec<u8>> = text.split(',').map(parse_key).collect();
        keys.map(Self).ok_or(DetachKeysError)
    }
}

/// Parses a single character, or a control character such as `ctrl-p`.
fn parse_key(key: &str) -> Option<u8> {
    if let [char] = key.as_bytes() {
        return Some(*char);
    }
    match key.strip_prefix("ctrl-")?.as_bytes() {
        // Control characters correspond to the 32 codes from '@' on.
        [char @ (b'@' | b'a'..=b'z' | b'['..=b'_')] => Some(char & 0x1f),
        _ => None,
    }
}

/// Searches the typed input for the detach keys.
#[derive(Debug)]
pub struct DetachDetector {
    keys: Vec<u8>,
    /// Length of the prefix of the sequence that was just typed. These keys are held back until the next one.
    matched: usize,
}

impl DetachDetector {
    /// Returns a detector that has seen no key yet.
    pub fn new(keys: DetachKeys) -> Self {
        Self {
            keys: keys.0,
            matched: 0,
        }
    }

    /// Returns the part of the input that has to be forwarded, and true if the detach keys followed it.
    pub fn feed(&mut self, typed: &[u8]) -> (Vec<u8>, bool) {
        let mut passed = Vec::with_capacity(typed.len() + self.matched);
        for byte in typed {
            let mut held = self.keys[..self.matched].to_vec();
            held.push(*byte);
            while !self.keys.starts_with(&held) {
                passed.push(held.remove(0));
            }

            self.matched = held.len();
            if self.matched == self.keys.len() {
                self.matched = 0;
                return (passed, true);
            }
        }

        (passed, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_docker_reads_them() {
        for (text, want) in [
            ("ctrl-p,ctrl-q", Some(vec![16, 17])),
            ("ctrl-a,d", Some(vec![1, b'd'])),
            (
                "ctrl-@,ctrl-[,ctrl-\\,ctrl-],ctrl-^,ctrl-_",
                Some(vec![0, 27, 28, 29, 30, 31]),
            ),
            ("", None),
            ("ctrl-", None),
            ("ctrl-A", None),
            ("ctrl-p,", None),
            ("esc", None),
        ] {
            assert_eq!(text.parse().ok(), want.map(DetachKeys), "{text}");
        }
    }

    #[test]
    fn all_input_but_the_detach_keys_is_forwarded() {
        for (keys, typed, want) in [
            (
                "ctrl-p,ctrl-q",
                &[&b"ls\r"[..], b"\x10", b"x", b"\x10\x10", b"\x11y"][..],
                (&b"ls\r\x10x\x10"[..], true),
            ),
            ("ctrl-p,ctrl-q", &[b"\x10\x10\x10"], (b"\x10\x10", false)),
            ("a,a,b", &[b"aaab"], (b"a", true)),
            ("x", &[b"abx"], (b"ab", true)),
        ] {
            let mut watch = DetachDetector::new(keys.parse().unwrap());
            let mut passed = Vec::new();
            let mut left = false;
            for piece in typed {
                assert!(!left, "{keys}");
                let (more, found) = watch.feed(piece);
                passed.extend(more);
                left = found;
            }
            assert_eq!((&passed[..], left), want, "{keys}");
        }
    }
}

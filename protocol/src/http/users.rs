//! The users of a private route: a secret in the format of `htpasswd -B`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::text::encoding;

/// The costs of bcrypt that are accepted. At the highest, one attempt to log in takes about a second.
const COSTS: RangeInclusive<u32> = 4..=14;

/// The versions of bcrypt's hashes: `htpasswd` writes `2y`, Caddy `2a`, and most libraries `2b`.
const VERSIONS: [&str; 3] = ["2a", "2b", "2y"];

/// Number of characters of the salt and the digest.
const SALT_AND_DIGEST_CHARS: usize = 53;

/// Why a secret is not a list of users. No message repeats its content, which may be a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UsersError {
    /// It has only comments and empty lines.
    #[error("it has no users; add one with 'htpasswd -B FILE NAME'")]
    Empty,
    /// The line with this number has another format, or another kind of hash.
    #[error("line {0} is not NAME:HASH with a bcrypt hash; write it with 'htpasswd -B FILE NAME'")]
    Malformed(usize),
    /// The hash in the line with this number takes too long to verify.
    #[error("the hash in line {0} is too slow to verify; use a cost of at most {max}", max = COSTS.end())]
    TooCostly(usize),
    /// The line with this number repeats a name.
    #[error("the user in line {0} is listed twice; remove one")]
    Duplicate(usize),
    /// It is a list of users, but in an encoding that nodes do not read.
    #[error("it is in UTF-16 or has CR line ends; save it as UTF-8 with LF line ends")]
    Encoding,
}

/// Returns the hash of each user's password.
pub fn parse(file: &[u8]) -> Result<BTreeMap<String, String>, UsersError> {
    // Invalid UTF-8 in one line of a stored secret must not lock out the users of the others.
    parse_text(&String::from_utf8_lossy(file)).map_err(|error| match encoding::decode(file) {
        Ok(text) if parse_text(&text).is_ok() => UsersError::Encoding,
        Ok(_) | Err(_) => error,
    })
}

fn parse_text(text: &str) -> Result<BTreeMap<String, String>, UsersError> {
    let mut users = BTreeMap::new();
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let (name, hash) = line.split_once(':').ok_or(UsersError::Malformed(number))?;
        let cost = cost_of(hash).ok_or(UsersError::Malformed(number))?;
        if name.is_empty() || cost < *COSTS.start() {
            return Err(UsersError::Malformed(number));
        }
        if cost > *COSTS.end() {
            return Err(UsersError::TooCostly(number));
        }
        if users.insert(name.to_owned(), hash.to_owned()).is_some() {
            return Err(UsersError::Duplicate(number));
        }
    }

    if users.is_empty() {
        return Err(UsersError::Empty);
    }
    Ok(users)
}

/// Returns the cost of a hash such as `$2y$05$…`; `None` for any other text.
fn cost_of(hash: &str) -> Option<u32> {
    let (version, rest) = hash.strip_prefix('$')?.split_once('$')?;
    let (cost, salt_and_digest) = rest.split_once('$')?;
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"./".contains(&byte);

    let is_bcrypt = VERSIONS.contains(&version)
        && cost.len() == 2
        && salt_and_digest.len() == SALT_AND_DIGEST_CHARS
        && salt_and_digest.bytes().all(is_base64);
    if is_bcrypt { cost.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(cost: &str) -> String {
        format!("$2y${cost}${}", "a".repeat(SALT_AND_DIGEST_CHARS))
    }

    #[test]
    fn comments_and_the_line_ends_of_windows_are_accepted() {
        let file = format!("\u{feff}# team\r\nada:{0}\r\n\r\nbob:{0}", hash("05"));
        let users = parse(file.as_bytes()).unwrap();
        assert_eq!(Vec::from_iter(users.keys()), ["ada", "bob"]);
        assert_eq!(users["ada"], hash("05"));
    }

    #[test]
    fn a_file_with_any_unusable_line_is_refused() {
        let ada = format!("ada:{}", hash("05"));
        for (file, want) in [
            ("# nobody\n".to_owned(), UsersError::Empty),
            ("ada:hunter2".to_owned(), UsersError::Malformed(1)),
            (format!("{ada}\nbob:$apr1$a$b"), UsersError::Malformed(2)),
            (format!(":{}", hash("05")), UsersError::Malformed(1)),
            (format!("ada:{}", hash("03")), UsersError::Malformed(1)),
            (format!("ada:{}", hash("15")), UsersError::TooCostly(1)),
            (format!("{ada}\n{ada}"), UsersError::Duplicate(2)),
            (format!("# team\r{ada}\r"), UsersError::Encoding),
        ] {
            assert_eq!(parse(file.as_bytes()), Err(want), "{file}");
        }
    }
}

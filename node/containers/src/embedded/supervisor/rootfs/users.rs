//! Resolves a user and its groups in the container's `/etc/passwd` and `/etc/group`, as Docker does.
//!
//! Images have databases of all kinds: lines with too few fields, blank lines or comments, or no database at all.
//! Missing fields count as empty or 0. Sources: passwd(5), group(5); moby, `sys/user`.

use crate::embedded::supervisor::error::SuperviseError;

/// Upper bound on an identifier. Source: moby, `sys/user`.
const ID_MAX: u32 = i32::MAX as u32;

/// The user that a container runs as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub uid: u32,
    /// ID of the primary group.
    pub gid: u32,
    /// IDs of all groups, beginning with the primary one.
    pub groups: Vec<u32>,
    pub home: String,
}

/// A line of `/etc/passwd`.
struct Account<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

/// A line of `/etc/group`.
struct Group<'a> {
    name: &'a str,
    gid: u32,
    members: &'a str,
}

impl Group<'_> {
    fn has_member(&self, name: &str) -> bool {
        self.members.split(',').any(|member| member == name)
    }
}

/// Resolves `user`, `uid`, `user:group` or `uid:gid`; empty means root. Adds the supplementary groups, given by name or
/// number.
pub fn find(
    wanted: &str,
    supplementary: &[String],
    passwd: &str,
    group: &str,
) -> Result<User, SuperviseError> {
    let mut parts = wanted.split(':');
    let wanted_user = parts.next().unwrap_or_default();
    let wanted_group = parts.next().unwrap_or_default();

    let number = if wanted_user.is_empty() {
        Some(0)
    } else {
        number(wanted_user)?
    };
    let entry = accounts(passwd).find(|account| match number {
        Some(uid) => account.uid == uid,
        None => account.name == wanted_user,
    });
    let (name, uid, mut gid) = match (&entry, number) {
        (Some(entry), _) => (entry.name, entry.uid, entry.gid),
        (None, Some(uid)) => ("", uid, 0),
        (None, None) => {
            let text =
                format!("unable to find user {wanted_user}: no matching entries in passwd file");
            return Err(SuperviseError::Invalid(text));
        }
    };

    let mut groups = Vec::new();
    if !wanted_group.is_empty() {
        gid = find_group(wanted_group, group)?;
    } else if !name.is_empty() {
        let memberships = self::groups(group).filter(|group| group.has_member(name));
        groups.extend(memberships.map(|group| group.gid));
    }
    for name in supplementary {
        groups.push(find_group(name, group)?);
    }

    // The primary group is a supplementary one too. Otherwise a set-group-ID program could drop it, and bypass
    // permissions that deny this group. Source: CVE-2022-36109.
    let mut all = vec![gid];
    for gid in groups {
        if !all.contains(&gid) {
            all.push(gid);
        }
    }
    // The image's files may have any ID. The kernel reads `u32::MAX` as "unchanged", which would mean root.
    if let Some(id) = all.iter().chain([&uid]).find(|id| **id > ID_MAX) {
        return Err(out_of_range(&id.to_string()));
    }

    // Several names may share a UID, in which case the first one determines the home directory.
    let home = accounts(passwd)
        .find(|account| account.uid == uid)
        .map_or("/", |account| account.home);
    Ok(User {
        uid,
        gid,
        groups: all,
        home: home.to_owned(),
    })
}

/// Parses an identifier; `None` if the text is a name.
fn number(text: &str) -> Result<Option<u32>, SuperviseError> {
    let digits = text.trim_prefix(['+', '-']);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(None);
    }
    match text.parse() {
        Ok(id @ 0..=ID_MAX) => Ok(Some(id)),
        _ => Err(out_of_range(text)),
    }
}

fn out_of_range(id: &str) -> SuperviseError {
    SuperviseError::Invalid(format!(
        "uids and gids must be in range 0-{ID_MAX}, got {id}"
    ))
}

fn find_group(wanted: &str, group: &str) -> Result<u32, SuperviseError> {
    if let Some(gid) = number(wanted)? {
        return Ok(gid);
    }

    match groups(group).find(|group| group.name == wanted) {
        Some(group) => Ok(group.gid),
        None => Err(SuperviseError::Invalid(format!(
            "unable to find group {wanted}: no matching entries in group file"
        ))),
    }
}

fn accounts(passwd: &str) -> impl Iterator<Item = Account<'_>> {
    lines(passwd).map(|line| {
        let [name, _password, uid, gid, _comment, home] = fields(line);
        Account {
            name,
            uid: id(uid),
            gid: id(gid),
            home,
        }
    })
}

fn groups(group: &str) -> impl Iterator<Item = Group<'_>> {
    lines(group)
        .filter(|line| !line.starts_with('#'))
        .map(|line| {
            let [name, _password, gid, members] = fields(line);
            Group {
                name,
                gid: id(gid),
                members,
            }
        })
}

/// Returns the first `N` fields of a line. Missing ones are empty.
fn fields<const N: usize>(line: &str) -> [&str; N] {
    let mut fields = line.split(':');
    std::array::from_fn(|_| fields.next().unwrap_or_default())
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty())
}

/// Returns the number in a field; 0 if there is none.
fn id(field: &str) -> u32 {
    field.parse().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards against CVE-2024-40635, CVE-2026-46680: very large user numbers become root.
    /// Guards against CVE-2022-36109, CVE-2023-25173: groups are missing, and so what they are refused.
    #[test]
    fn users_are_found_as_docker_finds_them() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\n\nbroken\nweb:x:33:34:::/bin/false\n short:x:40:41 \n\
                      toor:x:0:5::/toor:\n50:x:51:52::/named:\n\
                      sly:x:4294967295:1::/:\ncunning:x:1:4294967295::/:\n";
        let group = "#all:x:9:web\nroot:x:0:\nwww:x:34:\nlogs:x:50:other,web\nshort:x:41\nold:x:60:web,short\n";
        let user = |uid, gid, groups: &[u32], home: &str| User {
            uid,
            gid,
            groups: groups.to_vec(),
            home: home.to_owned(),
        };
        for (wanted, want) in [
            ("", Some(user(0, 0, &[0], "/root"))),
            ("web", Some(user(33, 34, &[34, 50, 60], ""))),
            ("33", Some(user(33, 34, &[34, 50, 60], ""))),
            ("web:logs", Some(user(33, 50, &[50], ""))),
            ("web:7", Some(user(33, 7, &[7], ""))),
            ("web:", Some(user(33, 34, &[34, 50, 60], ""))),
            (":logs", Some(user(0, 50, &[50], "/root"))),
            ("short", Some(user(40, 41, &[41, 60], ""))),
            ("toor", Some(user(0, 5, &[5], "/root"))),
            ("50", Some(user(50, 0, &[0], "/"))),
            ("1000", Some(user(1000, 0, &[0], "/"))),
            ("1000:1001", Some(user(1000, 1001, &[1001], "/"))),
            ("nobody", None),
            ("web:nogroup", None),
            ("4294967295", None),
            ("sly", None),
            ("cunning", None),
            ("-1", None),
        ] {
            assert_eq!(find(wanted, &[], passwd, group).ok(), want, "{wanted:?}");
        }
        assert_eq!(find("", &[], "", "").unwrap(), user(0, 0, &[0], "/"));
        let supplementary = ["www", "70", "logs"].map(str::to_owned);
        assert_eq!(
            find("web", &supplementary, passwd, group).unwrap().groups,
            [34, 50, 60, 70]
        );
    }
}

//! Chooses owners for the files of a Mac.
//!
//! Docker Desktop lets any user of a container read and write a bind mount, so nobody adjusts the owners on a Mac. On a
//! node, those owners would lock out every process that does not run as root.

use shoal_compose::Stack;

use crate::local::EntryKind;
use crate::source::Source;

/// Makes the user of a source's containers the owner of its files.
///
/// If that user comes from the image, it is not known here. The files then belong to root, and the directories of a
/// writable mount are open to all users. Files are so only with `:rw`, as programs reject world-writable settings.
pub(crate) fn give_to_containers(source: &mut Source, stack: &Stack) {
    let user = common_user(source, stack);
    let (is_writable, opens_files) = (source.is_writable(), source.is_declared_writable());

    for entry in source.local.iter_mut().flatten() {
        (entry.uid, entry.gid) = user.unwrap_or((0, 0));

        let is_written = opens_files || is_writable && entry.kind == EntryKind::Directory;
        if user.is_none() && is_written {
            let owner_bits = entry.mode & 0o700;
            entry.mode = owner_bits | (owner_bits >> 3) | (owner_bits >> 6);
        }
    }
}

/// Returns the user and group if all services that mount a source specify the same numeric IDs.
fn common_user(source: &Source, stack: &Stack) -> Option<(u32, u32)> {
    let mut users = source.mounts.iter().map(|(index, _)| {
        &stack.services[*index]
            .spec
            .task_template
            .container_spec
            .user
    });
    let first = users.next()?;
    if users.any(|user| user != first) {
        return None;
    }

    let (uid, gid) = first.split_once(':').unwrap_or((first, "0"));
    Some((uid.parse().ok()?, gid.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::Entry;
    use crate::source::sources;

    fn load(file: &str) -> Stack {
        let request = shoal_compose::Request {
            files: &["/project/compose.yml".to_owned()],
            env_files: &[],
            profiles: &[],
            name: Some("s"),
            project_directory: None,
            working_directory: "/project",
            environment: &Default::default(),
            interpolates: true,
            read_file: &|path| {
                path.ends_with(".yml")
                    .then(|| file.into())
                    .ok_or(std::io::ErrorKind::NotFound.into())
            },
        };
        shoal_compose::stack(&request).unwrap().0
    }

    #[test]
    fn the_user_of_a_container_can_write_what_it_could_on_the_mac() {
        // The owner, and the modes of the directory and of its file.
        for (user, mount, want) in [
            ("33:34", "./uploads:/x", ((33, 34), [0o755, 0o644])),
            ("33", "./keys:/x:ro", ((33, 0), [0o755, 0o644])),
            ("node", "./uploads:/x:rw", ((0, 0), [0o777, 0o666])),
            ("", "./app:/app", ((0, 0), [0o777, 0o644])),
            ("", "./uploads:/x:ro", ((0, 0), [0o755, 0o644])),
        ] {
            let file =
                format!("services: {{a: {{image: i, user: '{user}', volumes: ['{mount}']}}}}");
            let stack = load(&file);
            let (_, mut source) = sources(&stack).pop_first().unwrap();
            let directory = Entry {
                mode: 0o755,
                uid: 501,
                gid: 20,
                ..Entry::default()
            };
            let file = Entry {
                name: "a".to_owned(),
                kind: EntryKind::Loaded(vec![1]),
                mode: 0o644,
                ..directory
            };
            source.local = Ok(vec![directory, file]);

            give_to_containers(&mut source, &stack);

            let [directory, file] = source.entries() else {
                panic!("an entry was lost")
            };
            assert_eq!(
                ((file.uid, file.gid), [directory.mode, file.mode]),
                want,
                "{user} {mount}"
            );
        }
    }
}

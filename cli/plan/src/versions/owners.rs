//! Chooses the owner of a secret or config whose `mode` excludes others, and that has no `uid`.
//!
//! Compose lets the container's user read such a file, while Swarm gives it to root. Only an image knows the ID behind
//! a user's name, so the owner may stay empty, which the checks of the plan refuse.

use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::file::MODE_DEFAULT;

use crate::cluster::Cluster;

const ROOT: &str = "0";

/// Gives each file without an owner to the container's user, if its ID is known.
pub(super) fn assign(spec: &mut ServiceSpec, cluster: &Cluster) {
    let running = cluster.spec(&spec.name);
    let container = &mut spec.task_template.container_spec;
    let user = match container.user.as_str() {
        "" => cluster
            .image_users
            .get(&container.image)
            .map(String::as_str),
        user => Some(user),
    };

    let secrets = container.secrets.iter_mut().map(|secret| &mut secret.file);
    let configs = container.configs.iter_mut().map(|config| &mut config.file);
    for file in secrets.chain(configs).flatten() {
        if !file.uid.is_empty() {
            continue;
        }

        let deployed = running
            .into_iter()
            .flat_map(|running| running.task_template.container_spec.files())
            .filter_map(|reference| reference.file)
            .find(|deployed| deployed.name == file.name && deployed.mode == file.mode)
            .map(|deployed| deployed.uid.as_str());
        let owner = choose(user, file.mode.unwrap_or(MODE_DEFAULT), deployed);
        owner.unwrap_or_default().clone_into(&mut file.uid);
    }
}

/// Returns the owner with which `user`, given as `USER[:GROUP]`, can read a file of root's group. A `deployed` owner
/// stays unless it is known to be wrong, because a change replaces the tasks.
fn choose<'a>(user: Option<&'a str>, mode: u32, deployed: Option<&'a str>) -> Option<&'a str> {
    let Some(user) = user else {
        return deployed;
    };
    let (name, group) = user.split_once(':').unwrap_or((user, ""));
    let is_root = |name| [ROOT, "root"].contains(&name);

    // A user without a group is in root's group, unless the image says otherwise.
    let is_in_group = is_root(group) || group.is_empty() && deployed == Some(ROOT);
    if name.is_empty() || is_root(name) || is_in_group && mode & 0o040 != 0 {
        return Some(ROOT);
    }
    name.parse::<u32>().is_ok().then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;

    #[test]
    fn the_owner_is_one_with_which_the_user_can_read() {
        for (user, mode, deployed, want) in [
            (Some(""), 0o400, None, Some("0")),
            (Some("root:5"), 0o400, None, Some("0")),
            (Some("1000:1000"), 0o440, Some("0"), Some("1000")),
            (Some("1000"), 0o400, Some("0"), Some("1000")),
            (Some("1000"), 0o440, None, Some("1000")),
            (Some("1000"), 0o440, Some("0"), Some("0")),
            (Some("grafana:0"), 0o440, None, Some("0")),
            (Some("node"), 0o400, Some("0"), None),
            (None, 0o400, Some("33"), Some("33")),
            (None, 0o400, None, None),
        ] {
            let owner = choose(user, mode, deployed);
            assert_eq!(owner, want, "{user:?}, {mode:o}, {deployed:?}");
        }
    }

    #[test]
    fn a_plan_has_a_readable_file_or_asks_for_its_owner() {
        for (image, keys, want) in [
            ("of-7", "mode: 0400", Some("7")),
            ("of-7", "mode: 0400, uid: '0'", Some("0")),
            ("of-7", "mode: 0440, gid: '7'", Some("0")),
            ("unknown", "mode: 0444", Some("0")),
            ("unknown", "mode: 0400", None),
        ] {
            let mut fixture = Fixture::new();
            let users = &mut fixture.cluster.image_users;
            users.insert("of-7".to_owned(), "7".to_owned());
            let file = format!(
                "services: {{a: {{image: {image}, configs: [{{source: c, {keys}}}]}}}}\nconfigs: {{c: {{content: x}}}}"
            );

            match fixture.plan(&file) {
                Ok(draft) => {
                    let config = &draft.services[0].spec.task_template.container_spec.configs[0];
                    let owner = config.file.as_ref().map(|file| file.uid.as_str());
                    assert_eq!(owner, want, "{file}");
                }
                Err(error) => assert!(want.is_none() && error.contains("uid:"), "{error}"),
            }
        }
    }
}

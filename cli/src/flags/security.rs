//! Values of `--security-opt`, in the words of `docker run`.

use std::str::FromStr;

use shoal_protocol::spec::container::{
    AppArmor, AppArmorMode, Privileges, Seccomp, SeccompMode, SelinuxContext,
};

/// One option of a container's security.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SecurityOption {
    NoNewPrivileges(bool),
    Seccomp(SeccompMode),
    AppArmor(AppArmorMode),
    NoLabel,
}

impl SecurityOption {
    /// Sets the option and leaves the others as they are.
    pub(crate) fn apply(self, privileges: &mut Privileges) {
        match self {
            Self::NoNewPrivileges(is_on) => privileges.no_new_privileges = is_on,
            Self::Seccomp(mode) => {
                privileges.seccomp = Some(Seccomp {
                    mode,
                    ..Seccomp::default()
                })
            }
            Self::AppArmor(mode) => privileges.app_armor = Some(AppArmor { mode }),
            Self::NoLabel => {
                privileges.selinux_context = Some(SelinuxContext {
                    disable: true,
                    ..SelinuxContext::default()
                });
            }
        }
    }
}

impl FromStr for SecurityOption {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Docker takes both signs.
        let (name, value) = text.split_once(['=', ':']).unwrap_or((text, ""));
        match (name, value) {
            ("no-new-privileges", "" | "true") => Ok(Self::NoNewPrivileges(true)),
            ("no-new-privileges", "false") => Ok(Self::NoNewPrivileges(false)),
            ("seccomp", "unconfined") => Ok(Self::Seccomp(SeccompMode::Unconfined)),
            ("seccomp", "builtin" | "default") => Ok(Self::Seccomp(SeccompMode::Default)),
            ("apparmor", "unconfined") => Ok(Self::AppArmor(AppArmorMode::Disabled)),
            ("apparmor", "default") => Ok(Self::AppArmor(AppArmorMode::Default)),
            ("label", "disable") => Ok(Self::NoLabel),
            _ => Err(
                "use no-new-privileges, seccomp=unconfined, apparmor=unconfined or label=disable"
                    .to_owned(),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn options_are_what_docker_run_takes() {
        let given = |texts: &[&str]| {
            let mut privileges = Privileges::default();
            texts.iter().for_each(|text| {
                SecurityOption::from_str(text)
                    .unwrap()
                    .apply(&mut privileges)
            });
            serde_json::to_value(privileges).unwrap()
        };
        for (texts, want) in [
            (&["no-new-privileges"][..], json!({"NoNewPrivileges": true})),
            (
                &["no-new-privileges:true", "no-new-privileges=false"],
                json!({}),
            ),
            (
                &["seccomp=unconfined", "apparmor:unconfined"],
                json!({"Seccomp": {"Mode": "unconfined"}, "AppArmor": {"Mode": "disabled"}}),
            ),
            (
                &["label=disable"],
                json!({"SELinuxContext": {"Disable": true}}),
            ),
        ] {
            assert_eq!(given(texts), want, "{texts:?}");
        }
        for text in [
            "",
            "seccomp",
            "seccomp=/profile.json",
            "apparmor=own",
            "systempaths=unconfined",
        ] {
            assert!(SecurityOption::from_str(text).is_err(), "{text}");
        }
    }
}

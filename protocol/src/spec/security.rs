//! Security options, as in `--security-opt`, Compose's `security_opt` and the API's `SecurityOpt`. Source: moby,
//! `parseSecurityOpt`.

use std::str::FromStr;

use super::container::{AppArmor, AppArmorMode, Privileges, Seccomp, SeccompMode, SelinuxContext};

/// One security option of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecurityOption {
    /// `no-new-privileges[=BOOL]`.
    NoNewPrivileges(bool),
    /// `seccomp=unconfined` or `seccomp=builtin`.
    Seccomp(SeccompMode),
    /// `apparmor=unconfined` or `apparmor=docker-default`.
    AppArmor(AppArmorMode),
    /// `label=disable`.
    NoLabel,
}

/// The option is malformed, or names a custom profile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("use no-new-privileges, seccomp=unconfined, apparmor=unconfined or label=disable")]
pub struct UnsupportedOption {
    /// The option without its value, which may be a whole seccomp profile.
    pub name: String,
}

impl SecurityOption {
    /// Returns true if the option selects a profile that containers have by default.
    pub fn is_default_profile(self) -> bool {
        matches!(
            self,
            Self::Seccomp(SeccompMode::Default) | Self::AppArmor(AppArmorMode::Default)
        )
    }

    /// Sets the option and leaves the others as they are.
    pub fn apply(self, privileges: &mut Privileges) {
        match self {
            Self::NoNewPrivileges(is_on) => privileges.no_new_privileges = is_on,
            Self::Seccomp(mode) => {
                privileges.seccomp = Some(Seccomp {
                    mode,
                    ..Seccomp::default()
                });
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
    type Err = UnsupportedOption;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Docker accepts both separators, and the booleans of Go's `strconv.ParseBool`.
        let (name, value) = text.split_once(['=', ':']).unwrap_or((text, ""));
        match (name, value) {
            ("no-new-privileges", "" | "1" | "t" | "T" | "true" | "True" | "TRUE") => {
                Ok(Self::NoNewPrivileges(true))
            }
            ("no-new-privileges", "0" | "f" | "F" | "false" | "False" | "FALSE") => {
                Ok(Self::NoNewPrivileges(false))
            }
            ("seccomp", "unconfined") => Ok(Self::Seccomp(SeccompMode::Unconfined)),
            ("seccomp", "builtin" | "default") => Ok(Self::Seccomp(SeccompMode::Default)),
            ("apparmor", "unconfined") => Ok(Self::AppArmor(AppArmorMode::Disabled)),
            ("apparmor", "docker-default" | "default") => Ok(Self::AppArmor(AppArmorMode::Default)),
            ("label", "disable") => Ok(Self::NoLabel),
            _ => Err(UnsupportedOption {
                name: name.to_owned(),
            }),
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
                &["apparmor=docker-default", "no-new-privileges=1"],
                json!({"AppArmor": {"Mode": "default"}, "NoNewPrivileges": true}),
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

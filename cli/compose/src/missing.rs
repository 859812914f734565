//! Records which settings lack the value of a variable that is not set.
//!
//! Compose reads such a variable as empty. Only a plan can tell whether that would change a deployed value. The record
//! does not know of later files, so it includes a setting that one of them overrides.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::Kind;

use crate::budget::{Budget, VALUE_BYTES};
use crate::error::Fault;
use crate::interpolate::References;

/// A variable that is not set and has no default, with a setting that depends on it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MissingVariable {
    /// The setting.
    pub setting: Setting,
    /// The name of the variable, or `...` if that may be part of a password.
    pub name: String,
}

/// A part of a service's definition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    /// The entry of `environment` with this name; `None` if it may be any.
    Environment(Option<String>),
    /// The label with this name; `None` if it may be any.
    Label(Option<String>),
    /// The content of the secret or config with this name.
    File(Kind, String),
    /// Another key of the service, such as `command`.
    Key(String),
}

/// The missing variables of one load.
#[derive(Debug, Default)]
pub(crate) struct Missing {
    /// For each incomplete entry of a dotenv file, the variable that it lacks.
    definitions: RefCell<BTreeMap<String, String>>,
    /// By the key of a service. `None` stands for the top-level objects, which any service may use.
    uses: RefCell<BTreeMap<Option<String>, BTreeSet<MissingVariable>>>,
}

impl Missing {
    /// Records that the entry `name` of a dotenv file lacks the variable `missing`.
    pub(crate) fn note_definition(&self, name: &str, missing: &str) {
        let mut definitions = self.definitions.borrow_mut();
        definitions.insert(name.to_owned(), missing.to_owned());
    }

    /// Returns a variable that the definition of one of these lacks.
    pub(crate) fn behind(
        &self,
        names: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Option<String> {
        let definitions = self.definitions.borrow();
        let mut names = names.into_iter();
        names.find_map(|name| definitions.get(name.as_ref()).cloned())
    }

    /// Records the missing variables among the `references` of a text, which is `written` below these `keys` of a file.
    pub(crate) fn note_use(
        &self,
        budget: &Budget,
        keys: &[&str],
        written: &str,
        references: References,
    ) -> Result<(), Fault> {
        let mut names = references.unset;
        names.extend(self.behind(&references.set));
        if names.is_empty() {
            return Ok(());
        }

        let (service, setting) = match *keys {
            ["services", service, ref keys @ ..] => (Some(service), setting_of(keys, written)),
            ["secrets", key, "content"] => {
                (None, Some(Setting::File(Kind::Secret, key.to_owned())))
            }
            ["configs", key, "content"] => {
                (None, Some(Setting::File(Kind::Config, key.to_owned())))
            }
            [key @ ("volumes" | "networks"), ..] => (None, Some(Setting::Key(key.to_owned()))),
            _ => return Ok(()),
        };
        let Some(setting) = setting else {
            return Ok(());
        };

        let found = names.into_iter().map(|name| MissingVariable {
            setting: setting.clone(),
            name,
        });
        self.add(budget, service, found)
    }

    /// Gives a service the missing variables of the one that it extends.
    pub(crate) fn inherit(&self, budget: &Budget, base: &str, service: &str) -> Result<(), Fault> {
        self.add(budget, Some(service), self.used_by(Some(base)))
    }

    /// Returns the missing variables that may affect a service. Secrets and configs are named by their keys.
    pub(crate) fn of_service(
        &self,
        budget: &Budget,
        key: &str,
    ) -> Result<Vec<MissingVariable>, Fault> {
        let mut found = self.used_by(Some(key));
        found.extend(self.used_by(None));

        // An entry of a dotenv file reaches a service under its own name, by `env_file`, `label_file` or a bare name.
        for (entry, name) in self.definitions.borrow().iter() {
            for setting in [Setting::Environment, Setting::Label] {
                found.push(MissingVariable {
                    setting: setting(Some(entry.clone())),
                    name: name.clone(),
                });
            }
        }

        budget.charge(found.iter().map(MissingVariable::bytes).sum())?;
        Ok(found)
    }

    fn used_by(&self, service: Option<&str>) -> Vec<MissingVariable> {
        let uses = self.uses.borrow();
        let found = uses.get(&service.map(str::to_owned));
        found.into_iter().flatten().cloned().collect()
    }

    fn add(
        &self,
        budget: &Budget,
        service: Option<&str>,
        found: impl IntoIterator<Item = MissingVariable>,
    ) -> Result<(), Fault> {
        budget.charge(service.map_or(0, str::len))?;
        let mut uses = self.uses.borrow_mut();
        let known = uses.entry(service.map(str::to_owned)).or_default();
        for missing in found {
            budget.charge(missing.bytes())?;
            known.insert(missing);
        }
        Ok(())
    }
}

impl MissingVariable {
    /// Returns its charge to the budget of a load.
    fn bytes(&self) -> usize {
        let setting = match &self.setting {
            Setting::Environment(name) | Setting::Label(name) => {
                name.as_deref().unwrap_or_default()
            }
            Setting::File(_, name) | Setting::Key(name) => name,
        };
        VALUE_BYTES + setting.len() + self.name.len()
    }
}

/// Returns the setting of a text that is `written` below these `keys` of a service; `None` if it is not deployed.
fn setting_of(keys: &[&str], written: &str) -> Option<Setting> {
    // An item of a list is `NAME=VALUE`, and the variable may be part of its name.
    let entry = |keys: &[&str]| {
        let name = keys.first().copied().or(written.split('=').next());
        name.filter(|name| !name.contains('$')).map(str::to_owned)
    };

    match *keys {
        ["pre_start", ref keys @ ..] => setting_of(keys, written),
        ["environment", ref keys @ ..] => Some(Setting::Environment(entry(keys))),
        ["env_file", ..] => Some(Setting::Environment(None)),
        ["labels", ref keys @ ..] | ["deploy", "labels", ref keys @ ..] => {
            Some(Setting::Label(entry(keys)))
        }
        ["label_file", ..] => Some(Setting::Label(None)),
        [] | ["develop", ..] => None,
        [key, ..] => (!key.starts_with("x-")).then(|| Setting::Key(key.to_owned())),
    }
}

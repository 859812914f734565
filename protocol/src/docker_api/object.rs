//! Secrets and configs as Docker's API shows them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Version;
use crate::json::Unsupported;
use crate::object::{FileSpec, Templating};

/// A secret or config.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct File {
    /// Identifier of the secret or config.
    #[serde(rename = "ID")]
    pub id: String,
    /// Version of the spec.
    pub version: Version,
    /// Time of creation.
    pub created_at: String,
    /// Time of the last write.
    pub updated_at: String,
    /// The part that the user writes.
    pub spec: FileBody,
}

/// A [`FileSpec`] with its data: the form in which secrets and configs are created and configs are shown. The `Debug`
/// form hides the data.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct FileBody {
    /// Same as in [`FileSpec`].
    pub name: String,
    /// Same as in [`FileSpec`].
    pub labels: BTreeMap<String, String>,
    /// Same as in [`FileSpec`].
    #[serde(skip_serializing)]
    pub driver: Unsupported,
    /// Same as in [`FileSpec`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<Templating>,
    /// Content in base64; `None` when a secret is shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
}

impl FileBody {
    /// Combines a spec with its data.
    pub fn new(spec: FileSpec, data: Option<String>) -> Self {
        let FileSpec {
            name,
            labels,
            driver,
            templating,
        } = spec;
        Self {
            name,
            labels,
            driver,
            templating,
            data,
        }
    }
}

impl std::fmt::Debug for FileBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileBody")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

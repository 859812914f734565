//! Values that are strings in the merged tree, because `stack config` prints them that way.

use serde::Deserialize;
use shoal_protocol::text::units::{Nanos, UnitError};

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Duration {
    pub(crate) nanos: u64,
}

impl TryFrom<String> for Duration {
    type Error = UnitError;

    fn try_from(text: String) -> Result<Self, UnitError> {
        text.parse().map(|Nanos(nanos)| Self { nanos })
    }
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Size {
    pub(crate) bytes: u64,
}

impl TryFrom<String> for Size {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(|bytes| Self { bytes })
    }
}

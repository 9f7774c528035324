//! The format level in a volume's record.
//!
//! It is an entry of the options, because earlier releases keep those when they rewrite a record. In answers to commands it is the
//! separate field `format_level`, so that nobody takes it for an option.

use super::VolumeRecord;
use brickraft_vocabulary::level::FormatLevel;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;

/// The level's key in [`VolumeRecord::options`]. It cannot be set or reset like an option.
pub const LEVEL_KEY: &str = "format-level";

impl VolumeRecord {
    /// The volume's format level. If none is recorded, it is the lowest that has the features in use.
    #[must_use]
    pub fn format_level(&self) -> FormatLevel {
        let has_projects = self.options().has_quotas() || self.options().confines_hosts();
        self.mount_level().max(if has_projects { FormatLevel::V3 } else { FormatLevel::V1 })
    }

    /// The level that a mount must support. It is below [`Self::format_level`] only where 0.3.0 has enabled quotas or confinement,
    /// which the servers enforce for earlier mounts too.
    #[must_use]
    pub fn mount_level(&self) -> FormatLevel {
        let in_use = match self.options().stripes_from() {
            Some(_) => FormatLevel::V3,
            None if self.is_plain() => FormatLevel::V1,
            None => FormatLevel::V2,
        };
        self.recorded_level().map_or(in_use, |recorded| recorded.max(in_use))
    }

    /// `None` for a volume that was created before 0.4.0 and has not been upgraded.
    #[must_use]
    pub fn recorded_level(&self) -> Option<FormatLevel> {
        self.options.get(LEVEL_KEY)?.parse().ok()
    }

    /// Records `level`, unless a higher one is recorded.
    pub fn raise_format_level(&mut self, level: FormatLevel) {
        if self.recorded_level() < Some(level) {
            self.options.insert(LEVEL_KEY.into(), level.to_string());
        }
    }

    /// The options that were set, without the entries that only the servers change.
    pub fn configured_options(&self) -> impl Iterator<Item = (&String, &String)> {
        self.options.iter().filter(|(key, _)| ![LEVEL_KEY, super::GEO_KEY].contains(&key.as_str()))
    }
}

#[derive(Serialize, Deserialize)]
struct Fields {
    options: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    format_level: Option<FormatLevel>,
}

pub(super) fn serialize<S: Serializer>(options: &BTreeMap<String, String>, serializer: S) -> Result<S::Ok, S::Error> {
    let mut options = options.clone();
    let format_level = options.remove(LEVEL_KEY).and_then(|level| level.parse().ok());
    Fields { options, format_level }.serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    let Fields { mut options, format_level } = Fields::deserialize(deserializer)?;
    options.extend(format_level.map(|level| (LEVEL_KEY.to_owned(), level.to_string())));
    Ok(options)
}

//! Format levels. A volume's level limits what may be stored on its bricks and sent about it, and so which releases may use it.

use crate::wire::{GROUPS, STRIPES};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The first of the eight feature bits that hold a program's newest level.
const FEATURE_SHIFT: u32 = 40;

/// The level of a volume, or the newest one that a program supports. It may be above [`FormatLevel::NEWEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FormatLevel(u32);

impl FormatLevel {
    /// Release 0.1.0: one replica group.
    pub const V1: Self = Self(1);
    /// Release 0.2.0: several replica groups.
    pub const V2: Self = Self(2);
    /// Release 0.3.0: striping, quotas and confinement.
    pub const V3: Self = Self(3);
    /// Release 0.4.0, the first that states its level.
    pub const V4: Self = Self(4);
    /// Release 0.5.0: sessions that fence the late changes of a mount.
    pub const V5: Self = Self(5);
    /// The newest level that this program supports.
    pub const NEWEST: Self = Self::V5;

    /// The level with this number.
    #[must_use]
    pub const fn new(number: u32) -> Self {
        Self(number)
    }

    /// Its number.
    #[must_use]
    pub const fn number(self) -> u32 {
        self.0
    }

    /// The newest level of a program with these [features](crate::wire::FEATURES).
    #[must_use]
    pub const fn of_features(features: u64) -> Self {
        match (features >> FEATURE_SHIFT) & 0xff {
            0 if features & STRIPES != 0 => Self::V3,
            0 if features & GROUPS != 0 => Self::V2,
            0 => Self::V1,
            stated => Self(stated as u32),
        }
    }

    /// The newest level of the release with this version, such as `0.4.0`. An unknown one is taken to have this program's.
    #[doc(hidden)]
    #[must_use]
    pub fn of_release(version: &str) -> Self {
        let minor = version.strip_prefix("0.").and_then(|rest| rest.split('.').next()?.parse().ok());
        minor.map_or(Self::NEWEST, Self).min(Self::NEWEST)
    }

    pub(crate) const fn as_features(self) -> u64 {
        (self.0 as u64) << FEATURE_SHIFT
    }

    /// Returns the level if this program supports it.
    ///
    /// # Errors
    /// It does not.
    pub fn supported(self) -> Result<Self, UnsupportedLevel> {
        if (Self::V1..=Self::NEWEST).contains(&self) { Ok(self) } else { Err(UnsupportedLevel(self)) }
    }
}

impl fmt::Display for FormatLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for FormatLevel {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse().ok().filter(|number| *number > 0).map(Self).ok_or_else(|| format!("expected a number from 1 to {}", Self::NEWEST))
    }
}

/// A level that this program does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsupportedLevel(FormatLevel);

impl UnsupportedLevel {
    const TEXT: &str = "needs a newer release of brickraft";

    /// Whether a message from another server reports this error.
    #[must_use]
    pub fn is_in(message: &str) -> bool {
        message.contains(Self::TEXT)
    }
}

impl fmt::Display for UnsupportedLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "format level {} {}; this one supports levels 1 to {}", self.0, Self::TEXT, FormatLevel::NEWEST)
    }
}

impl std::error::Error for UnsupportedLevel {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_features_of_each_release_give_its_level() {
        let levels = [0, 0x1ff, 0xffff, crate::wire::FEATURES].map(FormatLevel::of_features);
        assert_eq!(levels, [FormatLevel::V1, FormatLevel::V2, FormatLevel::V3, FormatLevel::NEWEST]);
    }
}

//! The syntax of the names of volumes and bricks.

use anyhow::{Context, Result, ensure};
use std::path::{Component, Path};

/// GlusterFS's bound.
const NAME_BYTES_MAX: usize = 255;

pub(crate) fn check_name(name: &str) -> Result<()> {
    ensure!(!name.is_empty(), "volume name must not be empty");
    ensure!(name.len() <= NAME_BYTES_MAX, "Volume name exceeds {NAME_BYTES_MAX} characters");
    ensure!(
        name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_'),
        "Volume name should not contain \"{name}\": only letters, digits, - and _"
    );
    ensure!(!name.starts_with('-') && name != "all", "Volume name should not be \"{name}\"");
    Ok(())
}

/// Reads `HOST:/DIR`.
pub(crate) fn split_brick(brick: &str) -> Result<(&str, String)> {
    let split = brick.split_once(":/").filter(|(host, _)| !host.is_empty());
    let (host, path) = split.with_context(|| format!("Wrong brick type: {brick}, use <HOSTNAME>:<export-dir-abs-path>"))?;
    let path = format!("/{}", path.trim_end_matches('/'));
    check_brick_path(&path)?;
    Ok((host, path))
}

/// A brick's directory must be absolute and plain, so that the same directory has one name.
pub(crate) fn check_brick_path(path: &str) -> Result<()> {
    let p = Path::new(path);
    ensure!(p.is_absolute(), "brick path {path} must be absolute (HOST:/DIRECTORY)");
    ensure!(p.components().all(|c| matches!(c, Component::RootDir | Component::Normal(_))), "brick path {path} must not contain . or ..");
    ensure!(p.components().count() > 1, "the root directory cannot be a brick");
    ensure!(!path.chars().any(char::is_control) && path.len() < 4096, "brick path is too long or contains control characters");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_names_are_refused() {
        for good in ["rep", "a-b_c9", "0"] {
            check_name(good).expect(good);
        }
        for bad in ["", "a/b", "a b", "ü", "-x", "all", "a:b", &"x".repeat(256)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }
}

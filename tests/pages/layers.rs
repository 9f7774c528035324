//! The folders of `fs/volume` are layers.

use super::{files, root};
use std::fs;

/// From the bottom.
const LAYERS: [&str; 9] = ["support", "config", "shared", "group", "cache", "distribute", "stripe", "stack", "jobs"];

/// The paths in the code of a file that lead to a higher layer, or through the crate's root. `module` is its path, such as `group/locks`.
fn upward_paths(module: &str, text: &str) -> Vec<String> {
    let height = |layer: &str| LAYERS.iter().position(|known| *known == layer);
    let own = height(module.split('/').next().expect("a first part")).unwrap_or_else(|| panic!("{module} is in no layer"));
    let to_root = "super::".repeat(module.split('/').count());
    let code = text.split("\n#[cfg(test)]\nmod tests {").next().expect("a first part").lines().flat_map(|line| line.split("//").next());
    let paths = code.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':'));
    let is_upward = |path: &&str| match path.strip_prefix("crate::") {
        Some(rest) => rest.split("::").next().and_then(height).is_none_or(|other| other > own),
        None => path.starts_with(&to_root),
    };
    paths.filter(is_upward).map(str::to_owned).collect()
}

#[test]
fn the_client_imports_only_from_lower_layers() {
    let top = root().join("fs/volume/src");
    let (mut upward, mut count) = (Vec::new(), 0);
    for path in files(&top, "rs") {
        let file = path.strip_prefix(&top).expect("below the top").to_string_lossy();
        let module = file.trim_end_matches(".rs").trim_end_matches("/mod");
        if module != "lib" && !module.contains("tests") {
            upward.extend(upward_paths(module, &fs::read_to_string(&path).expect("read")).iter().map(|found| format!("{file}: {found}")));
            count += 1;
        }
    }
    assert!(count > 100 && upward.is_empty(), "{count} files: {upward:#?}");
}

#[test]
fn each_way_to_a_higher_layer_is_found() {
    let text = "use crate::config::A; use crate::stack::B; use crate::{C}; crate::D::new(); super::E; super::super::F; // crate::jobs::G";
    assert_eq!(upward_paths("group/locks", text), ["crate::stack::B", "crate::", "crate::D::new", "super::super::F"]);
}

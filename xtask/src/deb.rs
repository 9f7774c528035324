//! The Debian package, from what `cargo deb` reads too: `[package.metadata.deb]` in Cargo.toml. dpkg-deb is on every Debian, while cargo-deb is a
//! hundred crates to build first.
//!
//! The package's test builds it from here as well.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where the metadata expects what the program itself writes: man pages, completions, the configuration file.
const GENERATED: &str = "target/package";
/// How it names the program, whatever the profile.
const BINARY: &str = "target/release/brickraft";
/// cargo-deb's revision where none is given.
const REVISION: &str = "1";

fn run(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

/// The package as cargo knows it.
fn package() -> Result<Value> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let told = run(Command::new(cargo).args(["metadata", "--no-deps", "--offline", "--format-version=1"]))?;
    let metadata: Value = serde_json::from_slice(&told).context("cargo metadata's JSON")?;
    let found = metadata["packages"].as_array().into_iter().flatten().find(|p| p["name"] == "brickraft");
    found.cloned().context("cargo metadata knows no brickraft")
}

fn text<'a>(value: &'a Value, key: &str) -> Result<&'a str> {
    value[key].as_str().with_context(|| format!("Cargo.toml has no {key} for the package"))
}

/// The files that `pattern` names: a path, or all that fit a `*` in its last part.
fn files(pattern: &Path) -> Result<Vec<PathBuf>> {
    let name = pattern.file_name().and_then(OsStr::to_str).context("a file's name")?;
    let Some((start, end)) = name.split_once('*') else { return Ok(vec![pattern.to_owned()]) };
    let dir = pattern.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let fits = |path: &PathBuf| {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        name.len() >= start.len() + end.len() && name.starts_with(start) && name.ends_with(end)
    };
    let all = fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))?;
    let mut found: Vec<PathBuf> = all.map(|e| Ok(e?.path())).collect::<Result<_>>()?;
    found.retain(fits);
    found.sort();
    ensure!(!found.is_empty(), "{} fits no file", pattern.display());
    Ok(found)
}

/// A directory of the package, for everybody to read.
fn directory(root: &Path, dir: &Path) -> Result<()> {
    let mut at = root.to_owned();
    for part in dir {
        at.push(part);
        if !at.exists() {
            fs::create_dir(&at)?;
            fs::set_permissions(&at, Permissions::from_mode(0o755))?;
        }
    }
    Ok(())
}

/// Puts one line of the metadata's `assets` below `root`; `place` tells where its source is.
fn put(root: &Path, asset: &Value, place: &dyn Fn(&str) -> PathBuf) -> Result<()> {
    if let (Some(dest), Some(target)) = (asset["dest"].as_str(), asset["link_name"].as_str()) {
        directory(root, Path::new(dest).parent().context("a directory")?)?;
        return symlink(target, root.join(dest)).with_context(|| format!("link {dest}"));
    }
    let words: Vec<&str> = asset.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let [source, dest, mode] = words.as_slice() else { bail!("{asset}: an asset is [source, destination, mode]") };
    let mode = u32::from_str_radix(mode, 8).with_context(|| format!("{asset}: the mode"))?;
    for file in files(&place(source))? {
        let to = match dest.strip_suffix('/') {
            Some(dir) => Path::new(dir).join(file.file_name().context("a file's name")?),
            None => PathBuf::from(dest),
        };
        directory(root, to.parent().context("a directory")?)?;
        let new = root.join(&to);
        fs::copy(&file, &new).with_context(|| format!("copy {}", file.display()))?;
        fs::set_permissions(&new, Permissions::from_mode(mode))?;
        // Debian's policy wants these compressed.
        if to.starts_with("usr/share/man") || to.file_stem().is_some_and(|name| name == "changelog") {
            run(Command::new("gzip").args(["-9n"]).arg(&new))?;
        }
    }
    Ok(())
}

/// The newest version of the C library that the program asks for.
fn c_library(binary: &Path) -> Result<String> {
    let bytes = fs::read(binary).with_context(|| format!("read {}", binary.display()))?;
    let version = |at: &[u8]| {
        let digits: String = at.iter().take_while(|b| b.is_ascii_digit() || **b == b'.').map(|b| char::from(*b)).collect();
        let (major, minor) = digits.split_once('.')?;
        Some((major.parse::<u32>().ok()?, minor.split('.').next()?.parse::<u32>().ok()?))
    };
    let named = bytes.windows(8).enumerate().filter(|(_, w)| *w == b"GLIBC_2.").filter_map(|(i, _)| version(&bytes[i + 6..]));
    let (major, minor) = named.max().context("the program names no version of the C library")?;
    Ok(format!("libc6 (>= {major}.{minor}), libgcc-s1"))
}

fn control(package: &Value, deb: &Value, binary: &Path, root: &Path) -> Result<(String, String)> {
    let architecture = String::from_utf8(run(Command::new("dpkg").arg("--print-architecture"))?)?.trim().to_owned();
    let version = format!("{}-{REVISION}", text(package, "version")?);
    let size = String::from_utf8(run(Command::new("du").args(["-sk", "--apparent-size"]).arg(root))?)?;
    let size = size.split_whitespace().next().context("a size")?;
    let mut out = format!("Package: brickraft\nVersion: {version}\nArchitecture: {architecture}\nInstalled-Size: {size}\n");
    for (field, key) in [("Maintainer", "maintainer"), ("Section", "section"), ("Priority", "priority")] {
        out += &format!("{field}: {}\n", text(deb, key)?);
    }
    out += &format!("Depends: {}\n", text(deb, "depends")?.replace("$auto", &c_library(binary)?));
    for (field, key) in [("Recommends", "recommends"), ("Suggests", "suggests"), ("Conflicts", "conflicts")] {
        out += &deb[key].as_str().map(|value| format!("{field}: {value}\n")).unwrap_or_default();
    }
    out += &format!("Description: {}\n", text(package, "description")?);
    for line in text(deb, "extended-description")?.trim().lines() {
        out += &format!(" {}\n", if line.is_empty() { "." } else { line });
    }
    Ok((out, format!("brickraft_{version}_{architecture}.deb")))
}

/// Adds Debian's changelog, whose first entry must be for this version.
fn changelog(root: &Path, package: &Value, deb: &Value) -> Result<()> {
    let (path, entry) = (text(deb, "changelog")?, format!("brickraft ({}-{REVISION})", text(package, "version")?));
    ensure!(fs::read_to_string(path).with_context(|| format!("read {path}"))?.starts_with(&entry), "{path} must begin with {entry}");
    put(root, &serde_json::json!([path, "usr/share/doc/brickraft/changelog.Debian", "644"]), &|source| source.into())
}

/// The checksums that `dpkg --verify` compares. dpkg keeps those of configuration files by itself.
fn md5sums(root: &Path) -> Result<Vec<u8>> {
    run(Command::new("sh").args(["-c", "find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum"]).current_dir(root))
}

/// Lets the program write what the package has of it, below `dir`.
fn generate(binary: &Path, dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
    run(Command::new(binary).args(["manual", "write"]).arg(dir))?;
    let path = dir.join("brickraft.toml");
    fs::write(&path, run(Command::new(binary).args(["config", "default"]))?).with_context(|| format!("write {}", path.display()))
}

/// Makes the package of `binary` in the directory `to`, by way of files below `generated`; `compression` is dpkg-deb's. Its path.
pub fn build(binary: &Path, generated: &Path, to: &Path, compression: &str) -> Result<PathBuf> {
    let package = package()?;
    let deb = &package["metadata"]["deb"];
    generate(binary, generated)?;
    let root = generated.join("root");
    let _ = fs::remove_dir_all(&root);
    fs::create_dir(&root)?;
    fs::set_permissions(&root, Permissions::from_mode(0o755))?;
    directory(&root, Path::new("DEBIAN"))?;
    let stripped = generated.join("brickraft");
    run(Command::new("strip").arg("-o").arg(&stripped).arg(binary))?;
    let place = |source: &str| match source.strip_prefix(GENERATED) {
        Some(rest) => generated.join(rest.trim_start_matches('/')),
        None if source == BINARY => stripped.clone(),
        None => source.into(),
    };
    for asset in deb["assets"].as_array().context("[package.metadata.deb] has no assets")? {
        put(&root, asset, &place)?;
    }
    changelog(&root, &package, deb)?;
    let (control, name) = control(&package, deb, &stripped, &root)?;
    let files: Vec<&str> = deb["conf-files"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    for (name, content) in [("control", control.into()), ("conffiles", (files.join("\n") + "\n").into()), ("md5sums", md5sums(&root)?)] {
        let new = root.join("DEBIAN").join(name);
        fs::write(&new, content)?;
        fs::set_permissions(&new, Permissions::from_mode(0o644))?;
    }
    for script in ["postinst", "prerm", "postrm"] {
        let new = root.join("DEBIAN").join(script);
        fs::copy(Path::new(text(deb, "maintainer-scripts")?).join(script), &new).with_context(|| format!("copy {script}"))?;
        fs::set_permissions(&new, Permissions::from_mode(0o755))?;
    }
    fs::create_dir_all(to)?;
    let path = to.join(name);
    run(Command::new("dpkg-deb").args(["--root-owner-group", compression, "--build"]).arg(&root).arg(&path))?;
    fs::remove_dir_all(&root)?;
    Ok(path)
}

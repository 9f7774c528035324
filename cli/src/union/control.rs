//! How a live union is asked to change, or to copy files up: a socket in /run/brickraft that only root can use, named by the number of the mounted
//! file system, so that whoever sees the mount point finds it, under whatever name.
//!
//! It is no extended attribute of the mount, as others have it: root inside a container that lives in the union could then
//! change the branches from within.

use super::metrics::Figures;
use anyhow::{Context, Result, ensure};
use brickraft_fs::fuse::{Mounted, UnionMount};
use brickraft_fs::union::Union;
use rustix::fs::{major, minor};
use serde::{Deserialize, Serialize};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Where the sockets are.
const DIR: &str = "/run/brickraft";
/// The longest question or answer, bytes.
const MESSAGE_MAX: u64 = 1 << 20;
/// A branch on a volume may take this long to be opened.
const ANSWER: Duration = Duration::from_secs(120);

/// The question.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Asked {
    /// An option string with `remount` and changes.
    #[serde(default)]
    pub(super) change: String,
    /// Or a file, by its inode number, to copy up some more of.
    #[serde(default)]
    pub(super) complete: Option<u64>,
    /// Or whether the mount shall be read-only once a branch can be written to.
    #[serde(default)]
    pub(super) read_only: Option<bool>,
    /// Or for its figures.
    #[serde(default)]
    pub(super) figures: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Answer {
    error: Option<String>,
    /// Of the file there is more to copy.
    #[serde(default)]
    more: bool,
    #[serde(default)]
    figures: Option<Figures>,
}

/// Makes the directory, in which nobody else may write: the mask of the process that serves a union is 0.
fn make_dir() -> std::io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o755).create(DIR)?;
    let mode = std::fs::metadata(DIR)?.permissions().mode();
    // An earlier release left it open to everybody.
    if mode & 0o022 != 0 {
        std::fs::set_permissions(DIR, std::fs::Permissions::from_mode(mode & 0o755))?;
    }
    Ok(())
}

fn socket(device: u64) -> PathBuf {
    Path::new(DIR).join(format!("union-{}-{}.sock", major(device), minor(device)))
}

fn device(mount: &Path) -> Result<u64> {
    Ok(rustix::fs::stat(mount).with_context(|| format!("stat {}", mount.display()))?.st_dev)
}

/// The listening end.
#[derive(Debug)]
pub(super) struct Control {
    path: PathBuf,
    /// The socket file's number: another union may have made another one in its place.
    ino: u64,
}

impl Control {
    /// Listens for what is asked of the union on `mount`; `act` does it, and says whether it is to be asked again.
    pub(super) fn listen(mount: &Path, union: Arc<Union>, act: impl Fn(&Asked) -> Result<bool> + Send + 'static) -> Result<Self> {
        make_dir().with_context(|| format!("create {DIR}"))?;
        let path = socket(device(mount)?);
        // One of the same number belonged to a union that is gone.
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).with_context(|| format!("listen on {}", path.display()))?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
        std::thread::Builder::new().name("union-control".into()).spawn(move || {
            for stream in listener.incoming().flatten() {
                if let Err(e) = answer(stream, &union, &act) {
                    tracing::warn!("control request failed: {e:#}");
                }
            }
        })?;
        let ino = std::fs::symlink_metadata(&path)?.ino();
        Ok(Self { path, ino })
    }

    /// Takes the socket file away.
    pub(super) fn close(&self) {
        if std::fs::symlink_metadata(&self.path).is_ok_and(|found| found.ino() == self.ino) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn answer(mut stream: UnixStream, union: &Union, act: &impl Fn(&Asked) -> Result<bool>) -> Result<()> {
    let peer = rustix::net::sockopt::socket_peercred(&stream).context("identify the caller")?;
    ensure!(peer.uid.is_root(), "refused a request from user {}", peer.uid.as_raw());
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut line = String::new();
    BufReader::new((&stream).take(MESSAGE_MAX)).read_line(&mut line)?;
    let asked: Asked = serde_json::from_str(&line)?;
    let answer = if asked.figures {
        Figures::of(union).map(|told| Answer { figures: Some(told), ..Answer::default() })
    } else {
        act(&asked).map(|more| Answer { more, ..Answer::default() })
    };
    let answer = answer.unwrap_or_else(|e| Answer { error: Some(format!("{e:#}")), ..Answer::default() });
    serde_json::to_writer(&stream, &answer)?;
    Ok(stream.write_all(b"\n")?)
}

/// Asks the process that serves `mount`; whether to ask again.
pub(super) fn ask(mount: &Path, asked: &Asked) -> Result<bool> {
    let path = socket(device(mount)?);
    ask_by(&path, asked)
        .with_context(|| format!("contact the process that serves {} through {}", mount.display(), path.display()))?
        .map_err(anyhow::Error::msg)
}

/// What the process says that listens there: whether to ask again, or what went wrong.
fn ask_by(path: &Path, asked: &Asked) -> Result<Result<bool, String>> {
    let answer = exchange(path, asked)?;
    Ok(answer.error.map_or(Ok(answer.more), Err))
}

/// Whether a mount is a union whose process listens, or did until it died.
pub(super) fn is_served(mount: &Mounted) -> bool {
    // A socket may be left of an earlier mount with the same number. The source of a volume names its server.
    (mount.kind == UnionMount::TYPE || mount.kind.ends_with("brickraft") && !mount.source.contains(':')) && socket(mount.device).exists()
}

/// What the process of the union with this number has counted.
pub(super) fn figures(device: u64) -> Option<Figures> {
    exchange(&socket(device), &Asked { figures: true, ..Asked::default() }).ok()?.figures
}

fn exchange(path: &Path, asked: &Asked) -> Result<Answer> {
    let mut stream = UnixStream::connect(path)?;
    stream.set_read_timeout(Some(ANSWER))?;
    let mut text = serde_json::to_string(asked)?;
    text.push('\n');
    stream.write_all(text.as_bytes())?;
    let mut line = String::new();
    BufReader::new((&stream).take(MESSAGE_MAX)).read_line(&mut line).context("read the response")?;
    serde_json::from_str(&line).context("read the response")
}

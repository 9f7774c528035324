//! Reads a volume's definition from glusterd's directory: `vols/NAME/info`, and a file for each brick. Their lines are `KEY=VALUE`.

use crate::names::check_brick_path;
use anyhow::{Context, Result, ensure};
use brickraft_migrate::{Brick, GlusterState, Role};
use brickraft_vocabulary::fop::Gfid;
use brickraft_volume::options::{self, Setting};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

const FILE_BYTES_MAX: u64 = 16 << 20;
const CTIME: &str = "features.ctime";
/// The entry in the options of a migration's record that holds its [`GlusterState`], as JSON. The volume does not get it.
pub(crate) const STATE_KEY: &str = "migration.gluster";
/// GlusterFS sets these on every volume, or they describe a layout that the migration converts.
const IGNORED: [&str; 7] = [
    CTIME,
    "cluster.granular-entry-heal",
    "storage.fips-mode-rchecksum",
    "transport.address-family",
    "performance.client-io-threads",
    "features.shard",
    "features.shard-block-size",
];

/// Options that must not be left behind because of a value that we do not accept.
const PERMISSIONS: [&str; 5] = ["server.root-squash", "server.all-squash", "server.anonuid", "server.anongid", "features.read-only"];

pub(crate) fn load_state(options: &BTreeMap<String, String>) -> Result<GlusterState> {
    let state = options.get(STATE_KEY).map(|text| serde_json::from_str(text));
    Ok(state.transpose().context("the migration's record is invalid")?.unwrap_or_default())
}

pub(super) fn save_state(options: &mut BTreeMap<String, String>, state: &GlusterState) {
    options.extend((*state != GlusterState::default()).then(|| (STATE_KEY.into(), serde_json::json!(state).to_string())));
}

/// A stopped volume of GlusterFS.
#[derive(Debug)]
pub(super) struct Definition {
    pub id: [u8; 16],
    pub bricks: Vec<Brick>,
    pub options: BTreeMap<String, String>,
    /// What cannot come along.
    pub notes: Vec<String>,
}

struct Fields {
    path: PathBuf,
    values: BTreeMap<String, String>,
}

impl Fields {
    fn read(path: PathBuf) -> Result<Self> {
        ensure!(
            path.is_file(),
            "{} is missing; run this as root on a server of the volume, or name glusterd's directory with --from",
            path.display()
        );
        let mut bytes = Vec::new();
        File::open(&path)
            .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
            .with_context(|| format!("read {}", path.display()))?;
        ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "{} has more than {FILE_BYTES_MAX} bytes", path.display());
        let text = String::from_utf8_lossy(&bytes);
        let pairs = text.trim_start_matches('\u{feff}').split(['\r', '\n']).filter_map(|line| line.split_once('='));
        Ok(Self { path, values: pairs.map(|(key, value)| (key.trim().into(), value.trim().into())).collect() })
    }

    fn get<T>(&self, key: &str, parse: impl Fn(&str) -> Option<T>) -> Result<T> {
        let value = self.values.get(key).and_then(|value| parse(value));
        value.with_context(|| format!("{}: `{key}` is missing or invalid; try the copy on another server", self.path.display()))
    }

    fn text(&self, key: &str) -> Result<String> {
        self.get(key, |value| (!value.is_empty() && !value.contains(char::is_control)).then(|| value.into()))
    }

    fn is_nonzero(&self, key: &str) -> Result<bool> {
        Ok(self.values.contains_key(key) && self.get(key, |value| value.parse::<u32>().ok())? != 0)
    }

    fn state(&self) -> Result<GlusterState> {
        let (mut state, switch) = (GlusterState::default(), |key| self.values.get(key).and_then(|value| options::switch(value)));
        state.options.shows_disk_times = switch(CTIME) == Some(false);
        state.builds_pgfid = switch("storage.build-pgfid") == Some(true);
        if switch(options::QUOTA) == Some(true) {
            state.options.quota_version = Some(self.get("quota-version", |version| version.parse().ok())?);
        }
        Ok(state)
    }
}

impl Definition {
    /// `dir` is glusterd's directory, or the volume's in it.
    pub(super) fn read(dir: &Path, name: &str) -> Result<Self> {
        let dir = if dir.join("info").is_file() { dir.to_owned() } else { dir.join("vols").join(name) };
        let info = Fields::read(dir.join("info"))?;
        for (key, kind) in [("disperse_count", "disperse"), ("thin_arbiter_count", "thin-arbiter"), ("tier-enabled", "tiered")] {
            ensure!(!info.is_nonzero(key)?, copy_instead(name, kind));
        }
        ensure!(matches!(info.get("type", |kind| kind.parse().ok())?, 0 | 2_u32), copy_instead(name, "striped"));
        ensure!(
            info.get("status", |status| status.parse::<u32>().ok())? != 1,
            "volume {name} is started in GlusterFS; unmount it, and run `gluster volume stop {name}`"
        );
        let replica = info.get("replica_count", |count| count.parse::<usize>().ok())?.max(1);
        let is_complete =
            |count: &usize| *count > 0 && count.is_multiple_of(replica) && !info.values.contains_key(&format!("brick-{count}"));
        let count = info.get("count", |count| count.parse().ok().filter(is_complete))?;
        let brick = |number: usize| {
            let file = Fields::read(dir.join("bricks").join(info.text(&format!("brick-{number}"))?))?;
            let path = file.get("path", |path| check_brick_path(path).ok().map(|()| path.trim_end_matches('/').to_owned()))?;
            let role = if info.is_nonzero("arbiter_count")? && number % replica == 2 { Role::Arbiter } else { Role::Data };
            Ok(Brick {
                id: super::volume::new_brick_id(),
                host: file.text("hostname")?,
                path,
                client: file.text("brick-id")?,
                group: number / replica,
                role,
            })
        };
        let id = info.get("volume-id", |id| Gfid::parse(&id.replace('-', "")))?.0;
        let mut definition =
            Self { id, bricks: (0..count).map(brick).collect::<Result<_>>()?, options: BTreeMap::new(), notes: Vec::new() };
        if info.is_nonzero("arbiter_count")? {
            definition.notes.push("the arbiters: the volume has two copies, and the majority of the servers prevents split brains".into());
        }
        let typed = info.values.iter().filter(|(key, _)| key.contains('.') && !IGNORED.contains(&key.as_str()));
        typed.into_iter().try_for_each(|(key, value)| definition.add_option(key, value))?;
        definition.notes.push("snapshots, geo-replication sessions, inode numbers and ctimes".into());
        save_state(&mut definition.options, &info.state()?);
        Ok(definition)
    }

    fn add_option(&mut self, key: &str, value: &str) -> Result<()> {
        let is_on = options::switch(value) == Some(true);
        match options::read(if key == "server.ssl" && is_on { "client.ssl" } else { key }, value) {
            Ok(Setting::Note(key, value)) => drop(self.options.insert(key, value)),
            Ok(Setting::Already(..)) => {}
            Err(e) => {
                let why = e.to_string().replace(char::is_control, "?");
                ensure!(!key.starts_with("auth."), "{why}; without that option more clients could mount, so change it in GlusterFS first");
                ensure!(!PERMISSIONS.contains(&key), "{why}; that option limits what users may do, so change it in GlusterFS first");
                let is_unknown = matches!(e, options::OptionError::Unknown(_));
                self.notes.push(if is_unknown { format!("an option: {key} {value}") } else { format!("an option: {why}") });
            }
        }
        match key {
            options::QUOTA if is_on => {
                self.notes.push("renames and new hard links between directories with different quotas: they fail with EXDEV".into())
            }
            "server.ssl" if is_on => self.notes.push("certificates: mounts need `brickraft credential create`".into()),
            _ => {}
        }
        Ok(())
    }
}

fn copy_instead(name: &str, kind: &str) -> String {
    format!(
        "{name} is a {kind} volume, whose bricks cannot be converted. Create a new volume, and copy through a mount:\n  \
         mount -t glusterfs -o ro,acl OLD-SERVER:{name} /mnt/old\n  \
         mount -t brickraft NEW-SERVER:{name} /mnt/new\n  \
         rsync -aHAXS --numeric-ids /mnt/old/ /mnt/new/"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A later line replaces an earlier one.
    fn read(more: &str) -> Result<Definition> {
        let dir = tempfile::tempdir()?;
        std::fs::create_dir(dir.path().join("bricks"))?;
        let mut info = "\u{feff}type=2\r\ncount=3\nstatus=2\nreplica_count=3\nvolume-id=13ca6a64-378f-4ac8-b514-e97a1bb9ec1b\n".to_owned();
        for n in 0..3 {
            info += &format!("brick-{n}=h{n}:-a-b\n");
            std::fs::write(
                dir.path().join(format!("bricks/h{n}:-a-b")),
                format!("hostname=h{n}\npath=/a-b\nbrick-id=v-client-{}\n", n + 4),
            )?;
        }
        std::fs::write(dir.path().join("info"), info + more)?;
        Definition::read(dir.path(), "v")
    }

    #[test]
    fn bricks_and_access_options_are_read() {
        let volume = read("arbiter_count=1\nauth.allow=10.0.0.1\nserver.ssl=on\nfeatures.shard=on\nno.such=1").unwrap();
        let last = &volume.bricks[2];
        assert_eq!((last.to_string().as_str(), last.client.as_str(), last.role), ("h2:/a-b", "v-client-6", Role::Arbiter));
        assert_eq!(volume.options.keys().collect::<Vec<_>>(), ["auth.allow", "client.ssl"]);
        assert!(volume.notes.iter().any(|note| note.contains("no.such")));
    }

    #[test]
    fn unusable_definitions_are_refused() {
        for (line, expected) in [
            ("status=1", "gluster volume stop v"),
            ("disperse_count=3", "rsync -aHAXS"),
            ("status=1 # started", "`status`"),
            ("type=\"2\"", "`type`"),
            ("arbiter_count=0 # none", "`arbiter_count`"),
            ("count=4", "`count`"),
            ("count=1\nreplica_count=1", "`count`"),
            ("count=999999999999", "`brick-3`"),
            ("brick-1=other", "other is missing"),
            ("volume-id=1", "`volume-id`"),
            ("server.anongid=-2", "limits what users may do"),
            ("auth.allow=10.0.0.0/99", "more clients could mount"),
        ] {
            let error = read(line).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}

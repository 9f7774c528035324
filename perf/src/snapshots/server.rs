//! One server, whose volumes have a single brick each on one disk image.

use crate::command::run;
use crate::fs::volume::until;
use crate::rack::FileSystem;
use crate::servers::{Place, Server};
use anyhow::Result;
use brickraft_client::Client;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

pub(super) struct SingleServer<'a> {
    program: &'a Path,
    process: Option<Server>,
    dir: TempDir,
}

impl<'a> SingleServer<'a> {
    /// The script `make_image` creates the file `image`. A loop device with direct I/O adds no second page cache.
    pub(super) fn start(program: &'a Path, data: &Path, make_image: &str, kind: FileSystem) -> Result<Self> {
        std::fs::create_dir_all(data)?;
        let mut server =
            Self { program, process: None, dir: tempfile::Builder::new().prefix("snapshots").tempdir_in(data.canonicalize()?)? };
        server.shell(&format!(
            "{make_image}; {} image; mkdir disk; mount -o loop,noatime image disk
             [ $(stat -fc %T .) = tmpfs ] || losetup --direct-io=on $(findmnt -no SOURCE disk)",
            kind.mkfs()
        ))?;
        server.process = Some(server.place().server(1)?);
        Ok(server)
    }

    fn place(&self) -> Place<'_> {
        Place { program: self.program, dir: self.dir.path() }
    }

    fn shell(&self, script: &str) -> Result<()> {
        run(Command::new("sh").args(["-ec", script]).current_dir(&self.dir))
    }

    /// Runs `brickraft volume WORDS`, and returns its output.
    pub(super) fn volume(&self, words: &str) -> Result<String> {
        self.place().ask(&Vec::from_iter(["volume"].into_iter().chain(words.split(' '))))
    }

    pub(super) fn add_volume(&self, name: &str) -> Result<()> {
        self.place().ask(&["volume", "create", name, &format!("127.0.0.1:{}/disk/{name}", self.dir.path().display()), "force"])?;
        self.volume(&format!("start {name}"))?;
        until("the volume answers", || Ok(connect(name)?.statfs("/").map(drop)?))
    }
}

pub(super) fn connect(volume: &str) -> Result<Client> {
    Ok(Client::connect(&format!("127.0.0.1:{volume}"))?)
}

impl Drop for SingleServer<'_> {
    fn drop(&mut self) {
        self.process = None;
        let _ = self.shell("umount -l disk");
    }
}

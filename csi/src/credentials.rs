//! The credentials of staged mounts. A mount rereads its file for each connection, so replacing that file rotates its credential.
//!
//! A request's secret replaces it. A mount whose credential is the same as the driver's own also follows changes of the driver's file.

use crate::request::Secret;
use crate::stage::{self, CREDENTIAL, FOLLOWS_DRIVER, Files};
use crate::{Config, Context};
use brickraft_net_transport::identity::Identity;
use std::path::PathBuf;
use std::sync::Mutex;
use std::{fs, io};

#[derive(Debug)]
pub(crate) struct Credentials {
    /// The driver's own credential.
    file: Option<PathBuf>,
    state_dir: PathBuf,
    /// Held while the files change. A stage's own lock would not do: a call that holds it may be waiting for the new credential.
    changing: Mutex<()>,
}

impl Credentials {
    pub(crate) fn new(config: &Config) -> Self {
        Self { file: config.credential.clone(), state_dir: config.state_dir.clone(), changing: Mutex::default() }
    }

    fn own(&self) -> io::Result<Option<String>> {
        let Some(file) = &self.file else { return Ok(None) };
        let check = |text: String| Identity::read(&text).and_then(|identity| identity.connector()).map(|_| Some(text));
        let text = fs::read_to_string(file).and_then(|text| check(text).map_err(|e| io::Error::other(e.to_string())));
        text.context(format_args!("read the credential {}", file.display()))
    }

    /// Gives a stage the credential of a request, or else the driver's.
    pub(crate) fn set(&self, stage: &Files, secret: Option<&Secret>) -> io::Result<()> {
        let _changing = self.changing.lock().expect("no panic holds it");
        let own = self.own().or_else(|e| secret.map(|_| None).ok_or(e))?;
        let text = secret.map(|secret| secret.text.as_str()).or(own.as_deref());
        stage.write(FOLLOWS_DRIVER, (own.is_some() && text == own.as_deref()).then_some(""))?;
        stage.write(CREDENTIAL, text)
    }

    pub(crate) fn remove(&self, stage: &Files) -> io::Result<()> {
        let _changing = self.changing.lock().expect("no panic holds it");
        stage.write(FOLLOWS_DRIVER, None).and_then(|()| stage.write(CREDENTIAL, None))
    }

    /// Passes the driver's file on to the stages that follow it, unless it is invalid.
    pub(crate) fn refresh(&self) -> io::Result<()> {
        let _changing = self.changing.lock().expect("no panic holds it");
        let Some(own) = self.own()? else { return Ok(()) };
        stage::all(&self.state_dir).try_for_each(|stage| match (stage.read(CREDENTIAL), stage.read(FOLLOWS_DRIVER)) {
            (Some(text), None) if text == own => stage.write(FOLLOWS_DRIVER, Some("")),
            (Some(text), Some(_)) if text != own => stage.write(CREDENTIAL, Some(&own)),
            _ => Ok(()),
        })
    }
}

//! The web page: its files (`page/`, served as they are), and the reports that it draws. `net/etcd/src/web` serves both, and decides who
//! sees them.
//!
//! One task on the member's thread answers all viewers in turn, from reports that it keeps for a second. So a server makes one survey
//! at a time and one a second at most, however many look, and none while nobody does.

mod reporter;
mod surveyor;

pub(super) use surveyor::{Asked, Asking, Surveyor, answer, channel};

use super::figures::Recorder;
use brickraft_net::etcd::Metrics;
use brickraft_net::etcd::web::{File, Site};
use reporter::Reporter;
use std::sync::Arc;

/// Viewers' questions in the reporter's queue; others wait in their connections.
const QUESTIONS_MAX: usize = 64;

const SCRIPT: &str = "text/javascript; charset=utf-8";
const FILES: &[File] = &[
    File { name: "", kind: "text/html; charset=utf-8", text: include_str!("page/index.html") },
    File { name: "style.css", kind: "text/css; charset=utf-8", text: include_str!("page/style.css") },
    File { name: "icon.svg", kind: "image/svg+xml", text: include_str!("page/icon.svg") },
    File { name: "main.js", kind: SCRIPT, text: include_str!("page/main.js") },
    File { name: "server.js", kind: SCRIPT, text: include_str!("page/server.js") },
    File { name: "dom.js", kind: SCRIPT, text: include_str!("page/dom.js") },
    File { name: "units.js", kind: SCRIPT, text: include_str!("page/units.js") },
    File { name: "bytes.js", kind: SCRIPT, text: include_str!("page/bytes.js") },
    File { name: "cluster.js", kind: SCRIPT, text: include_str!("page/cluster.js") },
    File { name: "load.js", kind: SCRIPT, text: include_str!("page/load.js") },
    File { name: "plot.js", kind: SCRIPT, text: include_str!("page/plot.js") },
    File { name: "keys.js", kind: SCRIPT, text: include_str!("page/keys.js") },
];

/// Starts the reporter on this thread.
pub(super) fn start(surveyor: Surveyor, metrics: Arc<Metrics>) -> Site {
    let (reports, questions) = tokio::sync::mpsc::channel(QUESTIONS_MAX);
    tokio::task::spawn_local(Reporter::new(surveyor, Recorder::of_store(metrics)).run(questions));
    Site { files: FILES, reports }
}

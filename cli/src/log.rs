//! The form of the log's lines.

use std::fmt::Debug;
use tracing::field::Field;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::{Writer, debug_fn};

/// Fields that hold ids of bricks, one or several: written as everywhere else, so that a search for an id finds all of its lines.
const IDS: [&str; 4] = ["brick", "primary", "in_sync", "members"];

fn field(writer: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> std::fmt::Result {
    match field.name() {
        "message" => write!(writer, "{value:?}"),
        name if IDS.contains(&name) => write!(writer, "{name}={value:016x?}"),
        name => write!(writer, "{name}={value:?}"),
    }
}

/// A filter may name the modules of `brickraft_net` by their public paths, although they are defined in two other crates.
fn parse_filter(text: &str) -> Option<EnvFilter> {
    text.replace("brickraft_net::etcd", "brickraft_net_etcd").replace("brickraft_net::", "brickraft_net_transport::").parse().ok()
}

/// Starts the log. `BRICKRAFT_LOG` overrides `level`.
pub(super) fn start(level: &str, writer: impl for<'w> MakeWriter<'w> + Send + Sync + 'static) {
    let filter = std::env::var("BRICKRAFT_LOG").ok().and_then(|text| parse_filter(&text)).unwrap_or_else(|| level.into());
    let lines = tracing_subscriber::fmt().with_env_filter(filter).fmt_fields(debug_fn(field).delimited(" "));
    // A mount without a log file has a closed pipe here. Reporting that on standard error would end the process.
    lines.with_writer(writer).with_ansi(false).log_internal_errors(false).init();
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::sync::{Arc, Mutex};

    #[derive(Clone, Default)]
    struct Page(Arc<Mutex<Vec<u8>>>);

    impl Write for Page {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("no panic holds it").write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn filters_match_the_public_paths_of_net() {
        for (text, lines) in [("brickraft_net=debug", 2), ("brickraft_net::link=debug", 1), ("brickraft_net::etcd::serve=debug", 1)] {
            let page = Page::default();
            let to = page.clone();
            let log = tracing_subscriber::fmt().with_env_filter(parse_filter(text).expect(text)).with_writer(move || to.clone());
            tracing::subscriber::with_default(log.finish(), || {
                tracing::debug!(target: "brickraft_net_transport::link", "one");
                tracing::debug!(target: "brickraft_net_etcd::serve", "two");
            });
            assert_eq!(String::from_utf8_lossy(&page.0.lock().expect("the log")).lines().count(), lines, "{text}");
        }
    }

    #[test]
    fn a_bricks_id_is_written_one_way() {
        let page = Page::default();
        let to = page.clone();
        let lines = tracing_subscriber::fmt().fmt_fields(debug_fn(field).delimited(" ")).with_writer(move || to.clone()).with_ansi(false);
        tracing::subscriber::with_default(lines.finish(), || {
            let id: u64 = 0x00ff_1234_5678_9abc;
            tracing::info!(brick = id, in_sync = ?[id], primary = format_args!("{id:016x}"), count = 12, path = "/x", "told {id:016x}");
        });
        let text = String::from_utf8(page.0.lock().expect("no panic holds it").clone()).expect("text");
        assert_eq!(text.matches("00ff123456789abc").count(), 4, "{text}");
        assert!(text.contains("told ") && text.contains("count=12") && text.contains("path=\"/x\""), "{text}");
    }
}

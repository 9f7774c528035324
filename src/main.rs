//! The `brickraft` binary. Called as `mount.brickraft` or `mount.aufs` it is mount(8)'s helper, as `umount.TYPE` that of umount(8), and
//! called as `etcd` it is etcd.
//!
//! It uses the system allocator: jemalloc, mimalloc and tcmalloc save 2 to 6% of the store's CPU time, but cost 8 to 15% more memory.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

/// What a shell sees of a program that wrote to a pipe which nobody reads any more (128 + SIGPIPE).
const NOBODY_READS: i32 = 141;

/// Ends as other programs do when the reader of what is printed has gone, and not with a panic.
fn end_with_the_reader() {
    let otherwise = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload().downcast_ref::<String>().map_or("", String::as_str);
        if text.starts_with("failed printing to std") && text.contains("Broken pipe") {
            std::process::exit(NOBODY_READS);
        }
        otherwise(panic);
    }));
}

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        brickraft_net::resolver::use_builtin_sources();
    }
    end_with_the_reader();
    let args: Vec<OsString> = std::env::args_os().collect();
    let called = args.first().and_then(|a| Path::new(a).file_name()).and_then(|n| n.to_str()).unwrap_or_default().to_owned();
    match called.as_str() {
        "mount.brickraft" | "umount.fuse.brickraft" | "umount.fuse.aufs" => brickraft::cli::run(brickraft_cli::mount_helper(args)),
        name if brickraft_cli::is_union_helper(name) => match brickraft_cli::union_helper(args) {
            Ok(args) => brickraft::cli::run(args),
            Err(e) => {
                eprintln!("{name}: {e:#}");
                ExitCode::from(1)
            }
        },
        "etcd" => brickraft::cli::run_as_etcd(args),
        _ => brickraft::cli::run(args),
    }
}

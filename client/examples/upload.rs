//! Stores standard input in a volume, atomically and durably, and lists the directory. With `brickraft dev --no-mount` running:
//!
//!     date | cargo run -p brickraft-client --example upload 127.0.0.1:dev notes/today

use brickraft_client::{Client, OpenOptions};
use std::io::{self, BufReader};
use std::path::Path;

fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, source, path] = &args[..] else { anyhow::bail!("usage: upload HOST:VOLUME PATH") };
    let path = Path::new("/").join(path);
    let dir = path.parent().unwrap_or(&path);

    let client = Client::connect(source)?;
    client.create_dir_all(dir)?;
    let temporary = dir.join(format!(".upload.{}", std::process::id()));
    let mut file = client.open_with(&temporary, OpenOptions::new().write(true).create_new(true))?;
    io::copy(&mut BufReader::with_capacity(1 << 20, io::stdin()), &mut file)?;
    file.sync_all()?;
    client.rename(&temporary, &path)?;

    for entry in client.read_dir(dir)? {
        let path = entry?.path();
        println!("{:>12} {}", client.symlink_metadata(&path)?.len(), path.display());
    }
    Ok(client.close()?)
}

//! `volume status NAME clients` and `detail`.

use crate::Context_;
use crate::mistyped::did_you_mean;
use crate::print::table;
use anyhow::{Result, anyhow, bail};
use brickraft_management::protocol::{Ask, BrickDetail, ClientStatus};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// What GlusterFS has besides.
const NOT_YET: [&str; 6] = ["mem", "inode", "fd", "callpool", "tasks", "client-list"];

pub(super) fn status(c: &Context_, name: &str, words: &[String]) -> Result<()> {
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["clients"] => clients(c, name),
        ["detail"] => detail(c, name),
        [word] if NOT_YET.contains(&word) => {
            bail!("volume status: {word} is not supported yet; use `clients` or `detail`")
        }
        _ => {
            let meant = did_you_mean(&words[0], ["clients", "detail"]);
            bail!("volume status: {}: unrecognized word{meant}; usage: brickraft volume status {name} [clients | detail]", words.join(" "))
        }
    }
}

fn clients(c: &Context_, name: &str) -> Result<()> {
    let clients: Vec<ClientStatus> =
        c.ask(&Ask::VolumeClients { name: name.to_owned() }).map_err(|e| anyhow!("volume status: {name}: failed: {e}"))?;
    c.print.show(&clients, |clients| {
        if clients.is_empty() {
            return format!("No clients are connected to volume {name}");
        }
        let row = |client: &ClientStatus| {
            let host = client.host.clone().unwrap_or_else(|| client.address.to_string());
            let [read, written, held] = [client.read, client.written, client.held].map(bytes);
            vec![host, client.address.to_string(), ago(client.since), read, written, held, format!("{:016x}", client.session)]
        };
        let rows: Vec<Vec<String>> = clients.iter().map(row).collect();
        format!(
            "Client connections for volume {name}\nClients connected : {}\n{}",
            rows.len(),
            table(&["Hostname", "Address", "Connected for", "Bytes Read", "Bytes Written", "Memory", "Session"], &rows)
        )
    });
    Ok(())
}

/// How long ago that was, in its largest units.
fn ago(since: u64) -> String {
    let passed = SystemTime::now().duration_since(UNIX_EPOCH + Duration::from_secs(since)).unwrap_or_default().as_secs();
    let (days, hours, minutes, seconds) = (passed / 86_400, passed / 3600 % 24, passed / 60 % 60, passed % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, _) => format!("{minutes} min {seconds} s"),
        (0, ..) => format!("{hours} h {minutes} min"),
        _ => format!("{days} days {hours} h"),
    }
}

fn detail(c: &Context_, name: &str) -> Result<()> {
    let bricks: Vec<BrickDetail> =
        c.ask(&Ask::VolumeDetail { name: Some(name.to_owned()) }).map_err(|e| anyhow!("volume status: {name}: failed: {e}"))?;
    c.print.show(&bricks, |bricks| format!("Status of volume: {name}\n{}", bricks.iter().map(brick_text).collect::<String>()));
    Ok(())
}

fn brick_text(brick: &BrickDetail) -> String {
    let rows = match &brick.disk {
        Ok(disk) => vec![
            ("File System", disk.file_system.clone()),
            ("Device", disk.device.clone()),
            ("Mounted on", disk.mount.display().to_string()),
            ("Disk Space Free", bytes(disk.free_bytes)),
            ("Total Disk Space", bytes(disk.total_bytes)),
            ("Inode Count", disk.total_inodes.to_string()),
            ("Free Inodes", disk.free_inodes.to_string()),
        ],
        Err(why) => vec![("Error", why.clone())],
    };
    let line = |(what, value): (&str, String)| format!("{what:<20} : {value}\n");
    format!("{}\n{}{}", "-".repeat(78), line(("Brick", brick.name.clone())), rows.into_iter().map(line).collect::<String>())
}

/// As GlusterFS writes sizes.
pub(super) fn bytes(n: u64) -> String {
    let units = [(1 << 10, "KB"), (1 << 20, "MB"), (1 << 30, "GB"), (1 << 40, "TB")];
    if n < 1024 { format!("{n}Bytes") } else { crate::size::print(n, &units) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_the_unit_that_fits() {
        assert_eq!([bytes(0), bytes(1536), bytes(3 << 30)], ["0Bytes", "1.5KB", "3.0GB"]);
    }
}

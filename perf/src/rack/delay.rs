//! A cable with a delay, between two TAP devices. Not every kernel has netem.
#![allow(unsafe_code, reason = "one ioctl, whose argument outlives it")]

use anyhow::{Context, Result, ensure};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

/// Frames on their way in one direction.
const FRAMES_MAX: usize = 4096;

fn create_tap(name: &str) -> Result<File> {
    let device = File::options().read(true).write(true).open("/dev/net/tun").context("open /dev/net/tun")?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    #[allow(clippy::host_endian_bytes, reason = "the kernel's own structure")]
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&((libc::IFF_TAP | libc::IFF_NO_PI) as u16).to_ne_bytes());
    // SAFETY: the kernel copies one `ifreq` from and to the buffer, which has that size.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    ensure!(result == 0, "create the TAP device {name}: {}", io::Error::last_os_error());
    Ok(device)
}

fn forward(mut from: File, mut to: File, delay: Duration) {
    let (sender, frames) = sync_channel::<(Instant, Vec<u8>)>(FRAMES_MAX);
    thread::spawn(move || {
        let mut frame = vec![0; 1 << 16];
        while from.read(&mut frame).is_ok_and(|len| sender.send((Instant::now() + delay, frame[..len].to_vec())).is_ok()) {}
    });
    thread::spawn(move || {
        for (due, frame) in frames {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            // A device that is not up yet drops it.
            let _ = to.write_all(&frame);
        }
    });
}

/// Creates both devices, and passes frames between them for as long as the process runs.
pub(super) fn connect([first, second]: [&str; 2], one_way: Duration) -> Result<()> {
    let (first, second) = (create_tap(first)?, create_tap(second)?);
    forward(first.try_clone()?, second.try_clone()?, one_way);
    forward(second, first, one_way);
    Ok(())
}

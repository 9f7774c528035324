//! A cable with a delay, between two TAP devices. Not every kernel has netem.
#![allow(unsafe_code, reason = "the ioctls that set up a TAP device")]

use anyhow::{Context, Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

/// Frames on their way.
const FRAMES_MAX: usize = 4096;
/// The largest IP packet, with room for the headers before it.
const FRAME_BYTES_MAX: usize = 65 << 10;

/// Segmentation offload keeps frames large, so that the cable costs little CPU time.
fn create_tap(name: &str) -> Result<File> {
    let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun").context("open /dev/net/tun")?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    #[allow(clippy::host_endian_bytes, reason = "the kernel's own structure")]
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&((libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as u16).to_ne_bytes());
    // SAFETY: the kernel copies one `ifreq` from and to the buffer, which has that size.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    ensure!(result == 0, "create the TAP device {name}: {}", io::Error::last_os_error());
    // SAFETY: the argument is a number.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4)) };
    ensure!(result == 0, "enable offloading on {name}: {}", io::Error::last_os_error());
    Ok(device)
}

fn forward(ends: &[File; 2], delay: Duration) -> Result<()> {
    // Busy servers must not lengthen the delay. This applies to the calling thread only.
    rustix::process::setpriority_process(None, -15)?;
    let (mut frames, mut buffer) = (VecDeque::<(Instant, &File, Vec<u8>)>::new(), vec![0; FRAME_BYTES_MAX]);
    let mut polled = ends.each_ref().map(|end| PollFd::new(end, PollFlags::IN));
    loop {
        let now = Instant::now();
        for (_, mut to, frame) in frames.drain(..frames.partition_point(|(due, ..)| *due <= now)) {
            // A device that is not up yet drops it.
            let _ = to.write_all(&frame);
        }
        let wait = frames.front().map(|(due, ..)| Timespec::try_from(due.saturating_duration_since(Instant::now()))).transpose()?;
        rustix::io::retry_on_intr(|| poll(&mut polled, wait.as_ref()))?;
        for from in (0..2).filter(|end| !polled[*end].revents().is_empty()) {
            while frames.len() < FRAMES_MAX
                && let Ok(len) = (&ends[from]).read(&mut buffer)
            {
                frames.push_back((Instant::now() + delay, &ends[1 - from], buffer[..len].to_vec()));
            }
        }
    }
}

/// Creates both devices, and passes frames between them for as long as the process runs.
pub(super) fn connect([first, second]: [&str; 2], one_way: Duration) -> Result<()> {
    let ends = [create_tap(first)?, create_tap(second)?];
    std::thread::spawn(move || forward(&ends, one_way).inspect_err(|e| eprintln!("the delayed link has failed: {e:#}")));
    Ok(())
}

//! A file's pages on their way to a socket, by splice(2): they are referred to, and never copied here.
//!
//! So the receiver gets what they hold when he takes them, and only he can know that nobody wrote to them meanwhile.

use rustix::pipe::{SpliceFlags, fcntl_setpipe_size, splice};
use std::fs::File;
use std::io::{self, PipeReader};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::TcpStream;

/// A part of a file, in a pipe.
#[derive(Debug)]
pub(super) struct Pages {
    pipe: PipeReader,
    len: usize,
}

impl Pages {
    /// Waits for the disk. Fails unless all `len` bytes are there, and a pipe takes them.
    pub(super) fn of(file: &File, mut offset: u64, len: usize) -> io::Result<Self> {
        let (pipe, into) = io::pipe()?;
        // A part of a page takes the room of a whole one.
        fcntl_setpipe_size(&into, len + offset as usize % rustix::param::page_size())?;
        let mut left = len;
        while left > 0 {
            left -= some(splice(file, Some(&mut offset), &into, None, left, SpliceFlags::NONBLOCK)?)?;
        }
        Ok(Self { pipe, len })
    }

    /// `TimedOut` when the other side takes nothing for `patience`.
    pub(super) async fn send(mut self, to: &TcpStream, patience: Duration) -> io::Result<()> {
        while self.len > 0 {
            let sent = to.async_io(Interest::WRITABLE, || Ok(splice(&self.pipe, None, to, None, self.len, SpliceFlags::NONBLOCK)?));
            self.len -= some(tokio::time::timeout(patience, sent).await??)?;
        }
        Ok(())
    }
}

fn some(moved: usize) -> io::Result<usize> {
    if moved == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(moved) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn pages_arrive_whole_or_the_sender_is_told() {
        const MIB: usize = 1 << 20;
        let content: Vec<u8> = (0..MIB + 5).map(|n| (n % 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&content).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ours = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut theirs, _) = listener.accept().await.unwrap();
        for (offset, len) in [(0, MIB), (4095, 1 << 16), (MIB, 5)] {
            let (pages, mut got) = (Pages::of(&file, offset as u64, len).unwrap(), vec![0; len]);
            tokio::try_join!(pages.send(&ours, Duration::from_secs(30)), theirs.read_exact(&mut got)).unwrap();
            assert!(got == content[offset..][..len], "{len} bytes from {offset}");
        }
        assert_eq!(Pages::of(&file, MIB as u64, 1 << 16).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        let unread = async {
            for _ in 0..1000 {
                Pages::of(&file, 0, MIB)?.send(&ours, Duration::from_millis(100)).await?;
            }
            io::Result::Ok(())
        };
        assert_eq!(unread.await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}

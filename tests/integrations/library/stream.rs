//! Tokio's I/O traits on async files.

use super::waits::{block_on, start};
use super::{SOURCE, fails, with_cluster};
use crate::support::dev::Dev;
use crate::support::repeated;
use brickraft_client::{Builder, OpenOptions, aio};
use rustix::io::Errno;
use std::io::{self, IoSlice, SeekFrom};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncSeekExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};

const MIB: usize = 1 << 20;

/// Without write-behind, so that each write needs the servers.
fn with_client(test: impl AsyncFnOnce(&Dev, aio::Client) -> anyhow::Result<()> + Send + 'static) {
    with_cluster(|dev| block_on(async { test(dev, aio::Client::connect_with(Builder::new(SOURCE).write_behind(false)).await?).await }));
}

async fn open(client: &aio::Client, path: &str) -> io::Result<aio::FileStream> {
    Ok(client.open_with(path, OpenOptions::new().read(true).write(true).create(true)).await?.into_stream())
}

/// Runs `calls` while the servers are stopped.
fn while_stopped<T>(dev: &Dev, calls: impl FnOnce() -> T) -> T {
    dev.daemon.signal("STOP");
    dev.daemon.wait_until_stopped();
    let result = calls();
    dev.daemon.signal("CONT");
    result
}

/// How much of `data` the stream accepts without waiting.
fn write_now(stream: &mut aio::FileStream, data: &[u8]) -> Poll<usize> {
    Pin::new(stream).poll_write(&mut Context::from_waker(Waker::noop()), data).map(|count| count.expect("no earlier error"))
}

#[test]
fn streams_work_with_tokios_copy_and_buffers() {
    with_client(async |dev, client| {
        let (data, mut source) = (repeated(b"a line\n", 3 * MIB), open(&client, "source").await?);
        source.write_all(&data).await?;
        assert_eq!(source.metadata().await?.len(), data.len() as u64);
        source.rewind().await?;
        let mut copy = client.create("copy").await?.into_stream();
        assert_eq!(tokio::io::copy(&mut source, &mut copy).await?, data.len() as u64);
        assert!(std::fs::read(dev.mnt().join("copy"))? == data);
        fails(copy.read_u8().await, Errno::BADF);
        fails(copy.seek(SeekFrom::Current(i64::MIN)).await, Errno::INVAL);
        assert_eq!(copy.stream_position().await?, data.len() as u64);

        // Both buffers seek without waiting for the write before.
        let mut writer = BufWriter::new(open(&client, "lines").await?);
        writer.write_all(b"one\ntwo\n").await?;
        assert_eq!(writer.seek(SeekFrom::End(-4)).await?, 4);
        let mut reader = BufReader::new(writer.into_inner());
        assert_eq!(reader.write_vectored(&[b"2\n", &b""[..], b"three\n"].map(IoSlice::new)).await?, 8);
        reader.seek(SeekFrom::Start(2)).await?;
        let (mut lines, mut found) = (reader.lines(), Vec::new());
        while let Some(line) = lines.next_line().await? {
            found.push(line);
        }
        assert_eq!(found, ["e", "2", "three"]);
        Ok(())
    });
}

#[test]
fn a_stream_in_append_mode_writes_after_the_data_of_others() {
    with_client(async |dev, client| {
        let mut log = client.open_with("log", OpenOptions::new().read(true).append(true).create(true)).await?.into_stream();
        log.write_all(b"one ").await?;
        log.flush().await?;
        io::Write::write_all(&mut std::fs::File::options().append(true).open(dev.mnt().join("log"))?, b"two ")?;
        log.rewind().await?;
        assert_eq!(log.read_u8().await?, b'o');
        log.write_all(b"three").await?;
        assert_eq!(log.stream_position().await?, 13);
        log.close().await?;
        assert_eq!(client.read("log").await?, b"one two three");
        Ok(())
    });
}

#[test]
fn a_cancelled_read_consumes_nothing_and_a_cancelled_write_writes_nothing() {
    with_client(async |dev, client| {
        let mut stream = open(&client, "file").await?;
        // It fetches more than the next read takes.
        let cancel_read = |stream: &mut aio::FileStream| while_stopped(dev, || drop(start(stream.read(&mut [0; 8]))));
        stream.write_all(&repeated(b"0123456789", 2 * MIB)).await?;
        stream.rewind().await?;
        cancel_read(&mut stream);
        assert_eq!([stream.read_u8().await?, stream.read_u8().await?], *b"01");
        stream.write_all(b"ab").await?;
        stream.flush().await?;
        cancel_read(&mut stream);
        assert_eq!(stream.seek(SeekFrom::Current(1)).await?, 5);
        cancel_read(&mut stream);
        assert_eq!(stream.file().await?.read(1).await?, b"5");

        let accepted = while_stopped(dev, || [write_now(&mut stream, b"cd"), write_now(&mut stream, b"never")]);
        assert_eq!(accepted, [Poll::Ready(2), Poll::Pending]);
        stream.shutdown().await?;
        assert_eq!(client.read("file").await?[..14], *b"01ab45cd890123");
        Ok(())
    });
}

#[test]
fn a_failed_write_is_reported_once_by_its_stream_or_else_by_the_client() {
    with_client(async |_, client| {
        client.write("file", "data").await?;
        let failing = async || {
            let mut read_only = client.open("file").await?.into_stream();
            read_only.write_all(b"x").await.map(|()| read_only)
        };
        fails(failing().await?.write(b"y").await, Errno::BADF);
        fails(failing().await?.shutdown().await, Errno::BADF);
        fails(failing().await?.sync_all().await, Errno::BADF);
        fails(failing().await?.close().await, Errno::BADF);
        let mut stream = failing().await?;
        assert_eq!((stream.seek(SeekFrom::Current(1)).await?, stream.read_u8().await?), (1, b'a'));
        fails(stream.flush().await, Errno::BADF);
        stream.close().await?;
        client.sync().await?;

        drop(failing().await?);
        fails(client.sync().await, Errno::BADF);
        client.sync().await?;
        let mut stream = failing().await?;
        stream.rewind().await?;
        drop(stream);
        fails(client.close().await, Errno::BADF);
        Ok(())
    });
}

#[test]
fn closing_the_client_waits_for_the_writes_of_dropped_streams() {
    // More than the client has threads, so that some writes are still queued.
    const STREAMS: usize = 40;
    with_client(async |dev, client| {
        let (data, mut streams) = (repeated(b"0123456", 2 * MIB), Vec::new());
        for n in 0..STREAMS {
            streams.push(open(&client, &format!("file{n}")).await?);
        }
        // The other clone keeps the connection, so no drop waits for the writes.
        let (accepted, closing) = while_stopped(dev, || {
            (Vec::from_iter(streams.into_iter().map(|mut stream| write_now(&mut stream, &data))), start(client.clone().close()))
        });
        assert_eq!(accepted, [Poll::Ready(MIB); STREAMS]);
        closing.await?;
        for n in (0..STREAMS).rev() {
            assert!(std::fs::read(dev.brick(1).join(format!("file{n}")))? == data[..MIB], "file{n}");
        }
        Ok(())
    });
}

/// This would not compile if `aio::File` implemented the traits.
#[test]
fn tokios_extension_traits_do_not_hide_the_methods_of_a_file() {
    with_client(async |_, client| {
        let mut boxed = Box::new(client.open_with("file", OpenOptions::new().read(true).write(true).create(true)).await?);
        boxed.write_all(String::from("data")).await?;
        let borrowed: &mut aio::File = &mut boxed;
        borrowed.seek(SeekFrom::Start(1)).await?;
        assert_eq!(borrowed.read(2).await?, b"at");
        assert_eq!(boxed.into_stream().read_u8().await?, b'a');
        Ok(())
    });
}

//! The same operations as futures, for any executor.
//!
//! [`File::read_at`] usually needs no thread. Other calls run on up to 32 threads that belong to the connection. A call whose future is
//! dropped may still take effect, even after later calls. Locking is the exception: see [`File::lock`].
//!
//! [`FileStream`] has tokio's `AsyncRead`, `AsyncWrite` and `AsyncSeek`.
//!
//! ```no_run
//! # async fn example() -> std::io::Result<()> {
//! let client = brickraft_client::aio::Client::connect("server1:volume").await?;
//! client.write("greeting", "hello").await?;
//! let file = client.open("greeting").await?;
//! assert_eq!(file.read_at(3, 2).await?, b"llo");
//! file.close().await?;
//! client.close().await
//! # }
//! ```

/// Defines methods that call the blocking ones on the pool. Borrowed arguments, which come before the semicolon, are copied.
macro_rules! offload {
    ($blocking:ident: $(fn $name:ident($($borrowed:ident: $target:ty),* $(; $($owned:ident: $type:ty),*)?) -> $output:ty;)*) => {$(
        #[doc = concat!("See [`crate::", stringify!($blocking), "::", stringify!($name), "`].")]
        pub async fn $name(&self, $($borrowed: impl AsRef<$target>,)* $($($owned: $type),*)?) -> io::Result<$output> {
            $(let $borrowed = $borrowed.as_ref().to_owned();)*
            self.run(move |blocking| blocking.$name($($borrowed,)* $($($owned),*)?)).await
        }
    )*};
}

mod file;
mod locks;
mod pool;
mod stream;
mod writes;

pub use file::File;
pub use stream::FileStream;

use crate::{Builder, DirEntry, Metadata, OpenOptions, StatFs};
use pool::Pool;
use std::ffi::{OsStr, OsString};
use std::fs::Permissions;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// Not on the pool, whose drop waits for its jobs: a future that is dropped, as after a timeout, must not wait for the servers.
async fn on_own_thread<T: Send + 'static>(name: &str, call: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name(name.into()).spawn(move || drop(done.send(call())))?;
    result.await.map_err(io::Error::other)?
}

/// The asynchronous form of [`crate::Client`].
///
/// Dropping the last clone, [`File`] or [`ReadDir`] blocks the thread until all changes are delivered. To avoid that, close the files
/// and then [the client](Self::close).
#[derive(Clone, Debug)]
pub struct Client {
    blocking: crate::Client,
    pool: Arc<Pool>,
}

impl Client {
    /// See [`crate::Client::connect`].
    pub async fn connect(source: &str) -> io::Result<Self> {
        Self::connect_with(Builder::new(source)).await
    }

    /// See [`Builder::connect`].
    pub async fn connect_with(builder: Builder) -> io::Result<Self> {
        Ok(Self { blocking: on_own_thread("brickraft-connect", move || builder.connect()).await?, pool: Pool::new() })
    }

    /// See [`crate::Client::sync`]. It first waits for the writes of all [streams](FileStream), and also fails if a stream was dropped
    /// with an error that it had not reported.
    pub async fn sync(&self) -> io::Result<()> {
        self.pool.writes.wait().await;
        let synced = self.run(crate::Client::sync).await;
        self.pool.writes.report().and(synced)
    }

    /// See [`crate::Client::close`]. It treats streams as [`Self::sync`] does. Their writes have timeouts of their own.
    pub async fn close(self) -> io::Result<()> {
        let Self { blocking, pool } = self;
        let writes = pool.writes.clone();
        let close = move || {
            // Not in the future, which would drop the client on the caller's thread if it were cancelled.
            tokio::runtime::Builder::new_current_thread().build()?.block_on(pool.writes.wait());
            blocking.close_with(pool)
        };
        let closed = on_own_thread("brickraft-close", close).await;
        writes.report().and(closed)
    }

    async fn run<T: Send + 'static>(&self, call: impl FnOnce(&crate::Client) -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let blocking = self.blocking.clone();
        self.pool.run(move || call(&blocking)).await
    }

    /// See [`crate::Client::open`].
    pub async fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.open_with(path, OpenOptions::new().read(true)).await
    }

    /// See [`crate::Client::create`].
    pub async fn create(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.open_with(path, OpenOptions::new().write(true).create(true).truncate(true)).await
    }

    /// See [`crate::Client::open_with`].
    pub async fn open_with(&self, path: impl AsRef<Path>, options: OpenOptions) -> io::Result<File> {
        let path = path.as_ref().to_owned();
        Ok(File::new(self.run(move |client| client.open_with(path, options)).await?, Arc::clone(&self.pool)))
    }

    /// See [`crate::Client::read_dir`].
    pub async fn read_dir(&self, path: impl AsRef<Path>) -> io::Result<ReadDir> {
        let path = path.as_ref().to_owned();
        Ok(ReadDir { blocking: Some(self.run(move |client| client.read_dir(path)).await?), pool: Arc::clone(&self.pool) })
    }

    offload! { Client:
        fn read(path: Path) -> Vec<u8>;
        fn read_to_string(path: Path) -> String;
        fn write(path: Path, data: [u8]) -> ();
        fn copy(from: Path, to: Path) -> u64;
        fn metadata(path: Path) -> Metadata;
        fn symlink_metadata(path: Path) -> Metadata;
        fn exists(path: Path) -> bool;
        fn canonicalize(path: Path) -> PathBuf;
        fn statfs(path: Path) -> StatFs;
        fn create_dir(path: Path) -> ();
        fn create_dir_with_mode(path: Path; mode: u32) -> ();
        fn create_dir_all(path: Path) -> ();
        fn remove_file(path: Path) -> ();
        fn remove_dir(path: Path) -> ();
        fn remove_dir_all(path: Path) -> ();
        fn rename(from: Path, to: Path) -> ();
        fn hard_link(original: Path, link: Path) -> ();
        fn symlink(target: Path, link: Path) -> ();
        fn read_link(path: Path) -> PathBuf;
        fn set_permissions(path: Path; permissions: Permissions) -> ();
        fn chown(path: Path; uid: Option<u32>, gid: Option<u32>) -> ();
        fn lchown(path: Path; uid: Option<u32>, gid: Option<u32>) -> ();
        fn set_times(path: Path; accessed: Option<SystemTime>, modified: Option<SystemTime>) -> ();
        fn get_xattr(path: Path, name: OsStr) -> Option<Vec<u8>>;
        fn list_xattrs(path: Path) -> Vec<OsString>;
        fn set_xattr(path: Path, name: OsStr, value: [u8]) -> ();
        fn remove_xattr(path: Path, name: OsStr) -> ();
    }
}

/// The asynchronous form of [`crate::ReadDir`].
#[derive(Debug)]
pub struct ReadDir {
    /// `None` while a thread fetches a page.
    blocking: Option<crate::ReadDir>,
    pool: Arc<Pool>,
}

impl ReadDir {
    /// The next entry, or `None` at the end. After a cancelled call the listing fails, so that it never skips an entry.
    pub async fn next_entry(&mut self) -> io::Result<Option<DirEntry>> {
        let mut listing = self.blocking.take().ok_or_else(|| io::Error::other("the listing was cancelled; call read_dir again"))?;
        let would_block = listing.would_block();
        let advance = move || Ok((listing.next(), listing));
        let (next, listing) = if would_block { self.pool.run(advance).await } else { advance() }?;
        self.blocking = Some(listing);
        next.transpose()
    }
}

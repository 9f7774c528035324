"""The same file operations through a mount and through the library. Paths are relative to the volume's root."""

import errno
import fcntl
import json
import mmap
import os
import socket
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Callable, Iterator

MODES = {
    "read": os.O_RDONLY,
    "update": os.O_RDWR,
    "append": os.O_WRONLY | os.O_APPEND,
    "create": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "exclusive": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
}


class Mount:
    """System calls. A process has one of these, since it changes the working directory."""

    mkdir, link, rename, listdir, fsync, pread = map(staticmethod, [os.mkdir, os.link, os.rename, os.listdir, os.fsync, os.pread])

    def __init__(self, root: Path) -> None:
        os.chdir(root)
        self.buffer = os.memfd_create("buffer")
        self.mappings: dict[int, mmap.mmap] = {}

    def open(self, path: str, mode: str) -> int:
        return os.open(path, MODES[mode], 0o666)

    def close(self, fd: int) -> None:
        if fd in self.mappings:
            self.mappings.pop(fd).close()
        os.close(fd)

    def size(self, fd: int) -> int:
        return os.fstat(fd).st_size

    def pwrite(self, fd: int, data: bytes, offset: int) -> None:
        while data:
            count = os.pwrite(fd, data, offset)
            data, offset = data[count:], offset + count

    def append(self, fd: int, data: bytes) -> None:
        assert os.write(fd, data) == len(data), "a short append"

    def flock(self, fd: int, acquires: bool) -> None:
        fcntl.flock(fd, fcntl.LOCK_EX if acquires else fcntl.LOCK_UN)

    def lockf(self, fd: int, acquires: bool, length: int, offset: int) -> None:
        fcntl.lockf(fd, fcntl.LOCK_EX if acquires else fcntl.LOCK_UN, length, offset)

    def sendfile(self, fd: int, length: int, offset: int) -> bytes:
        done = os.lseek(self.buffer, 0, os.SEEK_SET)
        while done < length and (count := os.sendfile(self.buffer, fd, offset + done, length - done)):
            done += count
        return os.pread(self.buffer, done, 0)

    @contextmanager
    def mapped(self, fd: int, length: int, offset: int) -> Iterator[memoryview]:
        """Only system calls touch the memory, so that a failed page gives an error instead of SIGBUS."""
        if fd not in self.mappings:
            self.mappings[fd] = mmap.mmap(fd, 0)
        try:
            with memoryview(self.mappings[fd])[offset : offset + length] as memory:
                yield memory
        except OSError as error:
            raise OSError(errno.EIO, "page fault") if error.errno == errno.EFAULT else error

    def load(self, fd: int, length: int, offset: int) -> bytes:
        with self.mapped(fd, length, offset) as memory:
            return os.pread(self.buffer, os.pwrite(self.buffer, memory, 0), 0)

    def store(self, fd: int, data: bytes, offset: int) -> None:
        """Stores at the start of a page, and calls msync."""
        with self.mapped(fd, os.pwrite(self.buffer, data, 0), offset) as memory:
            os.preadv(self.buffer, [memory], 0)
        self.mappings[fd].flush(offset - offset % mmap.PAGESIZE, offset % mmap.PAGESIZE + len(data))


class Library:
    """Has the methods of `Mount`, and forwards them to agent.rs, which describes the protocol."""

    def __init__(self, path: Path) -> None:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(path))
        self.stream = connection.makefile("rwb")

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self.call, {"sendfile": "pread", "load": "pread", "store": "pwrite"}.get(name, name))

    def call(self, *request: object) -> Any:
        self.stream.write(json.dumps(request, default=bytes.decode).encode() + b"\n")
        self.stream.flush()
        code, result = json.loads(self.stream.readline())
        if code:
            raise OSError(code, result)
        return self.stream.read(result) if request[0] == "pread" else result

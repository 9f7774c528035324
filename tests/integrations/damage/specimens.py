"""The workload. A specimen is a directory that shows one feature. Each call is also made on a local directory, which is the model."""

import errno
import hashlib
import os
import random
import stat
import struct
import subprocess
from pathlib import Path
from typing import Callable, Container, Iterator

from testbed import HEAD_BYTES

# By path and property. An error stands in place of the value that could not be read.
Tree = dict[tuple[str, str], object]
# Directories beside the specimens: one in the other replica group, and one with a quota.
ELSEWHERE, PROJECT = "elsewhere", "project"


def write(path: Path, length: int, offset: int = 0) -> None:
    """Writes bytes that no other file has."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:
        file.seek(offset)
        file.write(random.Random(f"{path.parts[-2:]} {offset} {length}").randbytes(length))


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def acl(user: int) -> bytes:
    entries = [(1, 6, -1), (2, 4, user), (4, 4, -1), (16, 4, -1), (32, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def small(path: Path) -> Iterator[None]:
    write(path, 5000)
    os.setxattr(path, "user.tag", b"old")
    os.setxattr(path, "system.posix_acl_access", acl(7))
    yield
    write(path, 3000, 1000)
    os.setxattr(path, "user.tag", path.parent.name.encode())
    os.setxattr(path, "system.posix_acl_access", acl(8))
    os.chown(path, 5, 6)


def large(path: Path) -> Iterator[None]:
    write(path, 132 << 10)
    yield
    write(path, 32 << 10, 132 << 10)
    path.chmod(0o444)


def striped(path: Path) -> Iterator[None]:
    for offset in [0, HEAD_BYTES - 8192, HEAD_BYTES, HEAD_BYTES + (1 << 20)]:
        write(path, 8192, offset)
    yield
    for offset in [HEAD_BYTES, HEAD_BYTES + (1 << 20)]:
        write(path, 8192, offset + 4096)


def directory(path: Path) -> Iterator[None]:
    path.mkdir()
    write(path / "deleted", 100)
    yield
    (path / "deleted").unlink()
    write(path / "empty", 0)
    os.setxattr(path, "system.posix_acl_default", acl(7))
    os.setxattr(path, "user.brickraft.spread", b"0")
    path.chmod(0o2750)


def moved(path: Path) -> Iterator[None]:
    path.mkdir()
    (first := path.with_name("first")).mkdir()
    write(first / "file", 100)
    yield
    first.rename(path / "second")


def linked(path: Path) -> Iterator[None]:
    write(path, 100)
    yield
    os.link(path, path.with_name("link"))


def reserved(path: Path) -> Iterator[None]:
    write(path, 100)
    yield
    subprocess.run(["fallocate", "--keep-size", "--length=64k", path], check=True)


def symlink(path: Path) -> Iterator[None]:
    path.symlink_to(f"target-of-{path.parent.name}")
    yield
    os.lchown(path, 5, 6)


def device(path: Path) -> Iterator[None]:
    os.mknod(path, stat.S_IFCHR | 0o644, os.makedev(1, 3))
    yield
    path.chmod(0o600)


def pointer(path: Path) -> Iterator[None]:
    write(first := path.parents[1] / ELSEWHERE / path.parent.name, 100)
    sync(first)
    first.rename(path)
    yield


def snapshot(path: Path) -> Iterator[None]:
    write(path, 5000)
    write(path.with_name("deleted"), 100)
    yield
    write(path, 3000, 1000)
    path.with_name("deleted").unlink()


# Each runs in two steps. The damage "revert" restores the state between them, which is also what the snapshot has.
FEATURES: dict[str, Callable[[Path], Iterator[None]]] = {
    feature.__name__: feature for feature in [small, large, striped, directory, moved, linked, reserved, symlink, device, pointer, snapshot]
}


def change(path: Path, like: Path) -> None:
    """Changes an object without reading it. `like` is its model."""
    if like.is_dir():
        write(path / "later", 0)
    elif like.is_file():
        # Without O_CREAT, which would replace a lost file by a new one.
        with open(path, "r+b") as file:
            file.seek(50)
            file.write(b"0123456789")
    else:
        return os.lchown(path, -1, 9)
    os.setxattr(path, "user.later", b"1")
    sync(path)


def attributes(path: Path) -> dict[str, bytes]:
    return {name: os.getxattr(path, name, follow_symlinks=False) for name in sorted(os.listxattr(path, follow_symlinks=False))}


def describe(top: Path, name: str = ".", descends: bool = True) -> Tree:
    """All that a user can see, except times."""
    path, tree = top / name, Tree()

    def record(what: str, read: Callable[[], object]) -> object:
        try:
            tree[name, what] = read()
        except OSError as error:
            tree[name, what] = OSError(error.errno, errno.errorcode[error.errno])
        return tree[name, what]

    if not isinstance(inode := record("inode", path.lstat), os.stat_result):
        return tree
    tree[name, "inode"] = f"{stat.filemode(inode.st_mode)} {inode.st_uid}:{inode.st_gid} {inode.st_rdev}"
    record("attributes", lambda: {key: value for key, value in attributes(path).items() if key.startswith(("user.", "system."))})
    if stat.S_ISREG(inode.st_mode):
        tree[name, "size"], tree[name, "links"] = inode.st_size, inode.st_nlink
        record("data", lambda: hashlib.sha1(path.read_bytes()).hexdigest()[:12])
    elif stat.S_ISLNK(inode.st_mode):
        record("text", lambda: os.readlink(path))
    elif stat.S_ISDIR(inode.st_mode) and isinstance(names := record("names", lambda: sorted(os.listdir(path))), list) and descends:
        for child in names:
            tree |= describe(top, os.path.normpath(f"{name}/{child}"))
    return tree


def differences(top: Path, expected: Tree, allowed: Container[int], lists: bool = False) -> Iterator[tuple[str, str]]:
    """Looks up each expected name, children first: a listing must not get the chance to repair it. With `lists` it is the other way round."""
    for name in list(dict.fromkeys(name for name, _ in expected))[:: 1 if lists else -1]:
        parts = describe(top, name, descends=False)
        prefix = "unreadable " if any(isinstance(found, OSError) for found in parts.values()) else ""
        for (_, what), found in parts.items():
            if isinstance(found, OSError):
                if found.errno not in allowed:
                    yield "missing" if found.errno == errno.ENOENT else "error", f"{what} of {name}: {found.strerror}"
            elif found != (right := expected.get((name, what))):
                if isinstance(found, dict) and isinstance(right, dict):
                    found, right = dict(found.items() - right.items()), dict(right.items() - found.items())
                elif isinstance(found, list) and isinstance(right, list):
                    found, right = sorted({*found} - {*right}), sorted({*right} - {*found})
                yield "wrong", f"{prefix if what in ('inode', 'attributes') else ''}{what} of {name}: {found!s:.50}, not {right!s:.50}"

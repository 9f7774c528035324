"""The ways to damage each part of an entry. Like a disk's faults, they leave modification times alone."""

import os
import shutil
import stat
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Callable

from specimens import attributes
from targets import Entry

DAMAGES = ["none", "remove", "zero", "flip", "truncate", "revert", "swap", "unreadable"]


def flip(value: bytes) -> bytes:
    """Flips a bit in the middle of what is not padding, and makes no zero byte, which a link cannot hold."""
    used = [offset for offset, byte in enumerate(value[:8192]) if byte] or [0]
    at = used[len(used) // 2]
    return value and value[:at] + bytes([value[at] ^ 1 or 3]) + value[at + 1 :]


def variants(value: bytes, earlier: bytes | None, other: bytes | None) -> dict[str, bytes]:
    found = {"zero": bytes(len(value)), "flip": flip(value), "truncate": value[: len(value) // 2], "revert": earlier, "swap": other}
    return {damage: new for damage, new in found.items() if new is not None and new != value}


def flipped_name(path: Path) -> Path:
    """A name that differs in one bit, and is not in use."""
    names = (path.with_name(path.name[:-1] + chr(ord(path.name[-1]) ^ 1 << bit)) for bit in range(5))
    return next(it for it in names if not os.path.lexists(it))


def remove(*paths: Path) -> None:
    for path in paths:
        (shutil.rmtree if stat.S_ISDIR(path.lstat().st_mode) else os.unlink)(path)


def set_inode(path: Path, like: Entry) -> None:
    os.lchown(path, like.inode.st_uid, like.inode.st_gid)
    for name in attributes(path):
        os.removexattr(path, name, follow_symlinks=False)
    for name, value in like.attributes.items():
        os.setxattr(path, name, value, follow_symlinks=False)
    if stat.S_ISREG(like.inode.st_mode):
        os.truncate(path, like.inode.st_size)
    if not stat.S_ISLNK(like.inode.st_mode):
        path.chmod(like.inode.st_mode)
    set_times(path, like.inode)


def set_times(path: Path, like: os.stat_result) -> None:
    os.utime(path, ns=(like.st_atime_ns, like.st_mtime_ns), follow_symlinks=False)


@dataclass
class Target:
    entry: Entry
    # All names of the inode.
    links: list[Path]
    # Before the workload's second step: the entry, and the regular files that it has lost since.
    earlier: Entry | None
    deleted: list[Entry]
    # Its name before that step, if it was renamed.
    former: Path | None
    # The same entry of another specimen. "swap" takes its bytes, as a misdirected write would.
    other: Entry | None
    # Takes the inode's number.
    make_unreadable: Callable[[int], None]
    # The names of each inode of the brick, by its number.
    all_links: dict[int, list[Path]]

    def actions(self) -> dict[tuple[str, str], Callable[[], object]]:
        """By part and damage. Each one changes something."""
        entry, path = self.entry, self.entry.path
        found: dict[tuple[str, str], Callable[[], object]] = {
            ("entry", "remove"): lambda: remove(path),
            ("entry", "flip"): lambda: path.rename(flipped_name(path)),
        }
        if entry.is_directory and ".brickraft" in path.parent.parts and not entry.gfid:
            found["kind", "swap"] = self.replace_by_link
        if self.former:
            found["entry", "revert"] = partial(path.rename, self.former)
        if len(self.links) > 1:
            found["entry", "swap"] = self.split_link
            if "index" in path.parts:
                # The inode is damaged under its other name.
                return found
            found["inode", "remove"] = lambda: remove(*self.links)
        found["inode", "unreadable"] = lambda: self.make_unreadable(entry.inode.st_ino)
        if entry.gfid:
            found["inode", "zero"] = lambda: set_inode(path, replace(entry, attributes={}))
            found["owner", "flip"] = lambda: os.lchown(path, entry.inode.st_uid ^ 2, -1)
            if not stat.S_ISLNK(entry.inode.st_mode):
                found["mode", "flip"] = lambda: path.chmod(entry.inode.st_mode ^ stat.S_IWOTH)
            if stat.S_ISREG(entry.inode.st_mode):
                found["size", "flip"] = lambda: os.truncate(path, entry.inode.st_size + (1 << 16))
            for damage, like in [("revert", self.earlier), ("swap", self.other)]:
                if like and (like.replicated(), like.attributes) != (entry.replicated(), entry.attributes):
                    found["inode", damage] = partial(set_inode, path, like)
        for name, value in entry.attributes.items():
            found[name, "remove"] = partial(os.removexattr, path, name, follow_symlinks=False)
            for damage, new in variants(value, *(it.attributes.get(name) if it else None for it in [self.earlier, self.other])).items():
                # The kernel refuses a malformed ACL.
                if damage in ("revert", "swap") or not name.startswith("system."):
                    found[name, damage] = partial(os.setxattr, path, name, new, follow_symlinks=False)
        if not entry.is_directory:
            for damage, new in variants(entry.content, *(it.content if it else None for it in [self.earlier, self.other])).items():
                if stat.S_ISREG(entry.inode.st_mode):
                    found["data", damage] = partial(self.set_data, new if damage == "truncate" else self.padded(new))
                elif damage != "zero":
                    found["text", damage] = partial(self.set_text, new)
        elif entry.content:
            found["names", "zero"] = lambda: remove(*path.iterdir())
            if entry.gfid:
                found["tree", "remove"] = self.remove_tree
            if self.deleted:
                found["names", "revert"] = self.restore_deleted
                found["names-and-inode", "revert"] = self.revert_directory
        return found

    def apply(self, part: str, damage: str) -> None:
        kept = {link.parent for link in self.links} | (set() if part.endswith("inode") else {self.entry.path})
        times = {path: path.lstat() for path in kept}
        self.actions()[part, damage]()
        for path, inode in times.items():
            with suppress(FileNotFoundError):
                set_times(path, inode)

    def padded(self, data: bytes) -> bytes:
        return data[: len(self.entry.content)].ljust(len(self.entry.content), b"\0")

    def set_data(self, data: bytes) -> None:
        with open(self.entry.path, "r+b") as file:
            file.write(data)
            file.truncate()

    def set_text(self, text: bytes) -> None:
        remove(*self.links)
        create(replace(self.entry, content=text))
        for link in set(self.links) - {self.entry.path}:
            os.link(self.entry.path, link, follow_symlinks=False)

    def split_link(self) -> None:
        """The name gets an equal inode of its own."""
        remove(self.entry.path)
        create(self.entry)

    def replace_by_link(self) -> None:
        """The entry leads to another inode, and fsck has accepted that."""
        objects = (name for names in self.all_links.values() if len(names) > 1 for name in names)
        other = min(name for name in objects if not name.is_relative_to(self.entry.path))
        remove(self.entry.path)
        os.link(other, self.entry.path, follow_symlinks=False)

    def remove_tree(self) -> None:
        """One block has the inodes of a directory and of its files."""
        files = {path.lstat().st_ino for path in self.entry.path.rglob("*") if not stat.S_ISDIR(path.lstat().st_mode)}
        remove(*(link for number in files for link in self.all_links[number]), self.entry.path)

    def restore_deleted(self) -> None:
        for entry in self.deleted:
            create(entry)

    def revert_directory(self) -> None:
        """XFS keeps the names of a small directory in its inode."""
        assert self.earlier
        remove(*(path for path in self.entry.path.iterdir() if os.fsencode(path.name) not in self.earlier.content.split(b"/")))
        self.restore_deleted()
        set_inode(self.entry.path, self.earlier)


def create(entry: Entry) -> None:
    if stat.S_ISLNK(entry.inode.st_mode):
        os.symlink(entry.content, entry.path)
    elif stat.S_ISREG(entry.inode.st_mode):
        entry.path.write_bytes(entry.content)
    else:
        os.mknod(entry.path, entry.inode.st_mode, entry.inode.st_rdev)
    set_inode(entry.path, entry)

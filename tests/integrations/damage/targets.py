"""Finds what can be damaged by walking a brick, and gives it a label that is the same in every run.

It relies only on this: an object's gfid begins its gfid attribute, a gfid begins with its bucket, and paths have gfids in hexadecimal.
"""

import os
import re
import stat
from dataclasses import dataclass
from pathlib import Path

from specimens import attributes

GFID = re.compile("[0-9a-f]{32}")
# The owner of what belongs to no specimen.
SHARED = "brick"
# What FORMAT.md lists and the workload does not leave on a brick.
NOT_REACHED = {
    *["tmp/redo", "redo.damaged", "trusted.brickraft.applied"],  # only 0.3.0 writes a redo log
    *["orphans/", "limbo/", "swept/", "lost/", "held/", "changes"],  # only during or after a recovery, or while a file is open
    "trusted.brickraft.damaged",  # only where no copy is good
    *["trusted.brickraft.sum", "trusted.brickraft.patrol", "trusted.brickraft.positions", "trusted.brickraft.errors"],  # written in the background
    "policies",  # written in the background, and only with quotas or schedules
    "overflow/",  # needs a far/ of 32 MiB
}


@dataclass
class Entry:
    path: Path
    inode: os.stat_result
    attributes: dict[str, bytes]
    # Of a directory: its names.
    content: bytes

    @property
    def gfid(self) -> str:
        return self.attributes.get("trusted.brickraft.gfid", b"")[:16].hex()

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.inode.st_mode)

    def replicated(self) -> dict[str, object]:
        """What must be equal in all copies of an object."""
        shared = {name: value for name, value in self.attributes.items() if not name.startswith(("trusted.brickraft.", "trusted.SGI_"))}
        # A link's mode has no effect, and cannot be repaired.
        inode = self.inode.st_mode | (0o7777 if stat.S_ISLNK(self.inode.st_mode) else 0), self.inode.st_uid, self.inode.st_gid, self.inode.st_rdev
        return {"gfid": self.gfid, "inode": inode, "content": None if self.is_directory else hash(self.content), **shared}


# By the path within the brick.
Listing = dict[str, Entry]


def walk(brick: Path) -> Listing:
    """Leaves out what cannot be read."""
    found, pending, contents = Listing(), [brick], dict[int, bytes]()
    while pending:
        try:
            inode, content = (path := pending.pop()).lstat(), b""
            if stat.S_ISDIR(inode.st_mode):
                pending += [path / name for name in os.listdir(path)]
                content = b"/".join(sorted(os.listdir(bytes(path))))
            elif stat.S_ISLNK(inode.st_mode):
                content = os.readlink(bytes(path))
            elif stat.S_ISREG(inode.st_mode):
                content = contents[inode.st_ino] = contents.get(inode.st_ino) or path.read_bytes()
            found[str(path)[len(str(brick)) + 1 :]] = Entry(path, inode, attributes(path), content)
        except OSError:
            continue
    return dict(sorted(found.items()))


def objects(listing: Listing) -> Listing:
    """The entries that are replicated. Intents and the gate are left out, since they change in the background."""
    return {path: it for path, it in listing.items() if not re.match(r"\.brickraft(?!/far)|\.brickraft/far/(intents/|gate$)", path)}


class Labels:
    """Remembers the gfids of deleted objects too, since their versions are named after them."""

    def __init__(self) -> None:
        # The specimen and the label of each gfid.
        self.known: dict[str, tuple[str, str]] = {}
        self.buckets: dict[str, str] = {}
        self.specimens: set[str] = set()

    def add_specimen(self, name: str, gfid: str) -> None:
        self.known[gfid], self.buckets[gfid[:4]] = (name, "top"), name
        self.specimens.add(name)

    def of(self, path: str) -> tuple[str, str]:
        owners = [self.known[gfid][0] if gfid in self.known else self.buckets.get(gfid[:4], SHARED) for gfid in GFID.findall(path)]
        label = re.sub(r"/[0-9a-f]{2}(?=/|$)", "/XX", path.removeprefix(".brickraft/"))
        label = GFID.sub(lambda gfid: self.known.get(gfid[0], ("", "ID"))[1], re.sub(r"log\..*", "log.ID", label))
        parts = label.replace("far/top.ID/", "").split("/")
        label = "/".join("NAME" if part in self.specimens or re.fullmatch(r"new\d+", part) else part for part in parts)
        return next((owner for owner in owners if owner != SHARED), SHARED), label or "root"

    def assign(self, listing: Listing) -> dict[tuple[str, str], Entry]:
        """One entry for each owner and label."""
        named = {path: entry for path, entry in objects(listing).items() if entry.gfid}
        for path, entry in named.items():
            if len(gfids := GFID.findall(path)) == 2 and self.known.get(gfids[0], ("", ""))[1] == "top":
                self.known.setdefault(entry.gfid, (self.known[gfids[0]][0], entry.path.name))
        for path, entry in named.items():
            # Chunks and versions: their own gfids say nothing.
            if entry.gfid not in self.known:
                self.known[entry.gfid] = self.of(path)[0], "ID"
        return {self.of(path): entry for path, entry in reversed(listing.items())}


def not_found(listing: Listing) -> list[str]:
    """The paths and attributes in FORMAT.md's tables of a brick that this one lacks."""
    page = (Path(__file__).resolve().parents[3] / "FORMAT.md").read_text()
    names = re.findall(r"^\| `([^`]+)`", page.split("\n## The brick")[1].split("\n#")[0], re.MULTILINE)
    assert names, "FORMAT.md has no table of a brick's paths"
    present = {path.removeprefix(".brickraft/") for path in listing} | {name for it in listing.values() for name in it.attributes}
    patterns = {name: re.sub(r"<\w+>|[A-Z]+", ".+", name.rstrip("/")) for name in names if not name.startswith(tuple(NOT_REACHED))}
    return [name for name, pattern in patterns.items() if not any(re.fullmatch(pattern, it) for it in present)]

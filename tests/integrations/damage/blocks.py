"""Damage to the metadata blocks of an ext4 or XFS image. Each round starts from the same saved cluster, so block numbers stay valid."""

import hashlib
import os
import pickle
import re
import signal
from contextlib import suppress
from pathlib import Path
from typing import Iterator

from checks import Checks, Violation
from cluster import SERVERS
from damages import variants
from model import Model
from scenarios import LEVELS, Case
from specimens import FEATURES
from targets import SHARED, walk
from testbed import BLOCK_BYTES, PEER, VICTIM, Testbed, directory, disk, image

FSCK = {"ext4": ["e2fsck", "-fy"], "xfs": ["xfs_repair", "-f"]}
COPIES = [VICTIM, PEER]
STATE = [*map(image, COPIES), *(Path("/run", server) for server in SERVERS)]


def read_block(path: Path, number: int) -> bytes:
    with open(path, "rb") as file:
        file.seek(number * BLOCK_BYTES)
        return file.read(BLOCK_BYTES)


def ext4_blocks(bed: Testbed) -> dict[int, str]:
    bed.run("e2image", "-r", image(VICTIM), "/run/metadata")
    kinds = dict.fromkeys(range(2), "superblock")
    for kind, first, last in re.findall(r"(bitmap|table|GDT blocks) at (\d+)(?:-(\d+))?", bed.run("dumpe2fs", image(VICTIM))):
        kinds |= dict.fromkeys(range(int(first), int(last or first) + 1), {"bitmap": "bitmap", "table": "inode"}.get(kind, "unused"))
    # The blocks that are reserved for resizing, and the journal, which is empty.
    for inode in [7, 8]:
        kinds |= dict.fromkeys(map(int, bed.run("debugfs", "-R", f"blocks <{inode}>", image(VICTIM)).split()), "unused")
    found, zeros = {}, bytes(BLOCK_BYTES)
    with open("/run/metadata", "rb") as file:
        for number, block in enumerate(iter(lambda: file.read(BLOCK_BYTES), b"")):
            if block != zeros and kinds.get(number) != "unused":
                by_magic = "attr" if block.startswith(b"\0\0\2\xea") else "dir" if block[-5] == 0xDE else "other"
                found[number] = kinds.get(number, by_magic)
    return found


def xfs_blocks(bed: Testbed) -> dict[int, str]:
    geometry = bed.run("xfs_db", "-r", "-c", "sb 0", "-c", "print agcount agblocks agblklog", image(VICTIM))
    groups, length, shift = map(int, re.findall(r"\d+", geometry))
    commands = [word for group in range(groups) for word in ["-c", f"fsblock {group << shift}", "-c", f"blockuse -c {length}"]]
    uses = re.findall(r"\((\d+)/(\d+)\) type (?!free|data|log|unknown)(\w+)", bed.run("xfs_db", "-r", "-c", "blockget", *commands, image(VICTIM)))
    return {int(group) * length + int(block): kind for group, block, kind in uses}


def damaged_blocks(saved: Path, number: int) -> dict[str, bytes]:
    found = variants(read_block(saved / image(VICTIM).name, number), read_block(saved / "earlier", number), None)
    del found["truncate"]
    if found.get("revert") == bytes(BLOCK_BYTES):
        del found["revert"]
    return found


def save_cluster(program: str, work: Path, saved: Path, file_system: str) -> Iterator[Case]:
    bed, model = Testbed(program, work, COPIES), Model(saved / "model", {feature: feature for feature in FEATURES})
    bed.create(file_system, LEVELS[0])
    for _ in model.fill(bed):
        bed.run("fsfreeze", "--freeze", disk(VICTIM))
        try:
            bed.run("cp", image(VICTIM), saved / "earlier")
        finally:
            bed.run("fsfreeze", "--unfreeze", disk(VICTIM))
    bed.volume("stop")
    bed.end(signal.SIGTERM, *SERVERS)
    for server in COPIES:
        bed.detach(server)
    bed.run("cp", "-a", "--sparse=always", *STATE, saved)
    (saved / "record").write_bytes(pickle.dumps(model))
    for number, kind in (ext4_blocks if file_system == "ext4" else xfs_blocks)(bed).items():
        for damage in damaged_blocks(saved, number):
            yield from (Case(file_system, f"{kind}/{number}", part, damage) for part in ["fsck", "no-fsck"])


def is_first_with_its_effect(bed: Testbed, saved: Path, case: Case, options: list[str]) -> bool:
    """Many cases leave the same disk, as fsck does after any damage to a bitmap. One of them stands for the others."""
    bed.attach(VICTIM, "ro", *options, check=False)
    effect: list[object] = []
    if os.path.ismount(disk(VICTIM)):
        # Without fsck the damage is still there, and may show only at a write.
        effect.append(case.label if case.part == "no-fsck" else None)
        for path, it in walk(disk(VICTIM)).items():
            inode = it.inode.st_mode, it.inode.st_uid, it.inode.st_gid, it.inode.st_nlink, it.inode.st_rdev
            effect.append((path, inode, it.is_directory or it.inode.st_mtime_ns, it.attributes, hashlib.sha1(it.content).digest()))
        bed.detach(VICTIM)
    first = saved / f"effect-{hashlib.sha1(repr(effect).encode()).hexdigest()}"
    with suppress(FileExistsError):
        first.symlink_to(f"{case.label}:{case.part}:{case.damage}")
    return os.readlink(first) == f"{case.label}:{case.part}:{case.damage}"


def damage_block(program: str, work: Path, saved: Path, case: Case) -> Iterator[Case | Violation]:
    bed, number = Testbed(program, work, COPIES), int(case.label.split("/")[1])
    bed.run("cp", "-a", *(saved / path.name for path in STATE), "/run")
    with open(image(VICTIM), "r+b") as file:
        file.seek(number * BLOCK_BYTES)
        file.write(damaged_blocks(saved, number)[case.damage])
    if case.part == "fsck":
        bed.run(*FSCK[case.feature], image(VICTIM), check=False)
    # Other rounds have mounted copies of the same images.
    options = ["nouuid"] if case.feature == "xfs" else []
    if not is_first_with_its_effect(bed, saved, case, options):
        return
    yield case
    bed.attach(PEER, *options)
    bed.attach(VICTIM, *options, check=False)
    checks = Checks(bed, pickle.loads((saved / "record").read_bytes()), {SHARED}, is_decidable=True)
    checks.has_stray_links = (case.part, case.damage) == ("no-fsck", "revert")
    bed.boot(*SERVERS)
    bed.start_volume()
    bed.settle()
    if list(bed.brick_states().values()).count("primary") < bed.groups and not os.path.exists(directory(bed.victim)):
        # The file system has shut down after its brick took the group, and before the other one joined. No file may be lost by that.
        if bed.status()["verdict"]["state"] == "well":
            yield Violation(SHARED, "unrepaired", "a group is offline, and status is WELL")
        print("  a group is recovered from its other brick", flush=True)
        sources = [brick for group in range(bed.groups) for brick in bed.bricks(group) if brick.startswith(f"{PEER}:")]
        bed.volume("recover", *(word for brick in sources for word in ["source-brick", brick]), "force")
    yield from checks.run("read")

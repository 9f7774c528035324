"""Compares a site with its model: the files on mounts and on each copy, the snapshots, the quotas, and the space in use."""

import errno
import os
import shutil
import stat
import time
from pathlib import Path
from typing import Callable

from cluster import Failure
from sites import Site
from specimens import Tree, describe

# The snapshots that geo-replication takes for itself, and the number of them that an idle session may keep.
OF_SESSION, OF_SESSION_MAX = "geo-", 3
# What a brick may use beyond the users' files: its journal, checksums and other records.
OVERHEAD_BYTES = 3 << 20


def require(holds: object, otherwise: str) -> None:
    if not holds:
        raise Failure(otherwise)


def compare(what: str, top: Path, expected: Tree) -> None:
    found = describe(top)
    keys = [key for key in sorted({*found, *expected}) if found.get(key) != expected.get(key)]
    lines = [f"\n  {part} of {name}: {found.get((name, part))!r:.300}, not {expected.get((name, part))!r:.300}" for name, part in keys]
    require(not lines, f"{what} differs from the model in {len(lines)} places:{''.join(lines[:8])}")


def eventually(seconds: float, check: Callable[[], None]) -> None:
    """Repeats a check of what happens in the background."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            return check()
        except Failure:
            time.sleep(0.5)
    check()


def check_refusal(what: str, call: Callable[[], object], expected: int) -> None:
    try:
        call()
    except OSError as error:
        return require(error.errno == expected, f"{what}: {error}, not {errno.errorcode[expected]}")
    raise Failure(f"{what} succeeded")


def check_read_only(site: Site) -> None:
    with site.new_mount() as mount:
        check_refusal(f"a mkdir in {site.name}", (mount / "forbidden").mkdir, errno.EROFS)


def snapshot_names(site: Site) -> list[str]:
    return [snapshot["name"] for snapshot in site.ask("volume", "snapshot", "list", site.name)]


def check_snapshot_names(site: Site) -> None:
    names = snapshot_names(site)
    others = sorted(name for name in names if not name.startswith(OF_SESSION))
    require(others == sorted(site.model.snapshots), f"{site.name} has the snapshots {others}, not {sorted(site.model.snapshots)}")
    require(len(names) - len(others) <= OF_SESSION_MAX, f"geo-replication keeps too many snapshots of {site.name}: {names}")


def check_mounts(site: Site) -> None:
    expected = describe(site.model.files)
    compare(f"the users' mount of {site.name}", site.point, expected)
    with site.new_mount() as mount:
        compare(f"a new mount of {site.name}", mount, expected)
        for name, state in site.model.snapshots.items():
            compare(f"the snapshot {name} of {site.name}", mount / state.scope / ".snaps" / name, state.tree)


def check_copies(site: Site) -> None:
    """Mounts need not read every copy, so each is exported."""
    expected = describe(site.model.files)
    for bricks in zip(*site.layout):
        shutil.rmtree(export := site.work / "export", ignore_errors=True)
        site.do("brick", "export", "--to", export, *(brick.path for brick in bricks))
        compare(f"the copy on {' '.join(map(str, bricks))}", export, expected)


def quotas(site: Site) -> dict[str, int]:
    return {it["path"][1:]: it["bytes"]["hard"] for it in site.ask("volume", "quota", site.name, "list") if it["bytes"]}


def check_quotas(site: Site) -> None:
    if site.model.quotas:
        require((found := quotas(site)) == site.model.quotas, f"{site.name} has the quotas {found}, not {site.model.quotas}")


def check_site(site: Site) -> None:
    eventually(site.patience, lambda: check_snapshot_names(site))
    check_mounts(site)
    eventually(site.patience / 10, lambda: check_copies(site))
    check_quotas(site)


def sizes(*tops: Path) -> list[tuple[int, str]]:
    """The bytes and one path of each regular file, the largest first."""
    found = dict[tuple[int, int], tuple[int, str]]()
    for directory, _, names in (entry for top in tops for entry in os.walk(top)):
        for path in (f"{directory}/{name}" for name in names):
            try:
                inode = os.lstat(path)
            except FileNotFoundError:
                continue
            found[inode.st_dev, inode.st_ino] = inode.st_blocks * 512 * stat.S_ISREG(inode.st_mode), path
    return sorted(found.values(), reverse=True)


def check_space(site: Site) -> None:
    """For a site whose snapshots show nothing but its present files."""
    for bricks in zip(*site.layout):
        files = sizes(*(brick.path for brick in bricks))
        used, allowed = sum(size for size, _ in files), sum(size for size, _ in sizes(site.model.files)) + OVERHEAD_BYTES * len(bricks)
        require(used <= allowed, f"a copy of {site.name} uses {used >> 10} KiB; at most {allowed >> 10} KiB are needed: {files[:5]}")

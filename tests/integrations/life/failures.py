"""Steps with faults that cost no data, or only files that the product names."""

import errno
import os
import signal
import time
from pathlib import Path

import advice
import judge
import users
from judge import check_refusal, require
from layouts import copies, with_copies
from life import Life, step
from sites import DISK_BYTES, Brick, Site, cut
from specimens import sync


def can_spare(site: Site) -> bool:
    """Whether it serves without any one server."""
    return len(site.pool) > 1 and all(len({brick.host for brick in group}) > 1 for group in site.layout)


@step()
def crash_server(life: Life) -> None:
    site = life.pick()
    site.end(life.rng.choice(site.pool))
    if can_spare(site):
        life.change(site)


@step()
def silence_server(life: Life) -> None:
    """It is cut off or frozen, for less or more than the timeouts."""
    site = life.pick()
    host, seconds = life.rng.choice(site.pool), life.rng.choice([2, 15])
    # Commands go to the other servers meanwhile.
    process = site.servers.pop(host)

    def meanwhile() -> None:
        time.sleep(seconds)
        if can_spare(site):
            life.change(site)

    if life.chance():
        with cut(site, host):
            meanwhile()
    else:
        process.send_signal(signal.SIGSTOP)
        meanwhile()
        process.send_signal(signal.SIGCONT)
    site.servers[host] = process


@step()
def cut_power(life: Life) -> None:
    """The bricks lose what they have not flushed. The store, on tmpfs, loses nothing."""
    site = life.pick()
    life.change(site)
    for process in site.servers.values():
        process.send_signal(signal.SIGSTOP)
    for brick in site.bricks():
        site.shut_down(brick)
    site.end(*site.pool)
    for brick in site.bricks():
        site.detach(brick)
        site.attach(brick)
    site.boot(*site.pool)


def plant(life: Life) -> tuple[str, bytes]:
    """Writes a new file, and returns its name and data."""
    name, data = life.source.unique("photo"), life.rng.randbytes(100_000)
    life.write(name, data)
    return name, data


def holders(site: Site, data: bytes) -> dict[Brick, Path]:
    """The file that begins with this content, on each brick that has it. It may hold a snapshot's old blocks."""
    paths = ((brick, Path(top, name)) for brick in site.bricks() for top, _, names in os.walk(brick.path) for name in names)
    found = {}
    for brick, path in paths:
        try:
            if not path.is_symlink() and path.stat().st_size < 4 * len(data) and path.read_bytes().startswith(data):
                found[brick] = path
        except FileNotFoundError:
            continue
    require(len(found) == copies(site), f"a synced file is on {len(found)} bricks of {site.name}, not {copies(site)}")
    return found


def rot(path: Path) -> None:
    """Changes one byte as a failing disk would: size and times stay."""
    before = path.stat()
    users.write(path, bytes([path.read_bytes()[5000] ^ 1]), 5000)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    sync(path)


@step("volume scrub")
def rot_one_copy(life: Life) -> None:
    site = with_copies(life)
    _, data = plant(life)
    life.sync()
    if life.chance():
        life.take_snapshot(site, "")
    rot(life.rng.choice(list(holders(site, data).values())))
    site.volume("scrub", "--wait")


@step()
def rot_all_copies(life: Life) -> None:
    """The file is lost. A round names it and sends the others, and all is well once it is removed."""
    site, (name, data) = life.source, plant(life)
    for path in holders(site, data).values():
        rot(path)
    life.work()
    with site.new_mount() as mount:
        check_refusal("reading a file without a good copy", (mount / name).read_bytes, errno.EIO)
    require(name in (said := site.refused("volume", "geo-replication", site.name, "sync")), f"the round does not name {name}: {said}")
    site.wait_for(f"`status` to name {name}", lambda: name in str(advice.status(site)), 1)
    life.remove(name)
    life.sync()
    life.sync()


@step()
def restore_damaged_snapshot(life: Life) -> None:
    """The restore brings back all else, and names the file."""
    site, (name, data) = life.source, plant(life)
    snapshot = life.take_snapshot(site, "")
    life.write(name, data[::-1])
    for path in holders(site, data).values():
        rot(path)
    before = site.model.state()
    require(name in (said := site.refused("volume", "snapshot", "restore", snapshot)), f"the restore does not name {name}: {said}")
    site.model.become(site.model.snapshots[snapshot])
    life.adopt(site, "before-restore-", before)
    life.remove(name)
    life.delete_snapshot(site, snapshot)


@step()
def fill_source(life: Life) -> None:
    """A user writes until the disks are full, and then removes that file."""
    site, block = life.source, life.rng.randbytes(1 << 20)

    def write_without_end() -> None:
        for offset in range(0, len(site.layout) * DISK_BYTES, len(block)):
            users.write(site.point / "flood", block, offset)
            sync(site.point / "flood")

    with site.filled(16 << 20):
        check_refusal("writing to full disks", write_without_end, errno.ENOSPC)
        (site.point / "flood").unlink()
        judge.check_mounts(site)


@step()
def fill_target(life: Life) -> None:
    """A round finds the disks full. Mounts still show the last one, and it goes on once there is room."""
    with life.target.filled(256 << 10):
        life.write("large", life.rng.randbytes(3 << 20))
        life.start_rounds()
        life.source.wait_for("the round to fail", lambda: life.source.ask("volume", "geo-replication", "status")[0]["error"], 1)
        life.source.geo("stop")
        judge.check_mounts(life.target)
    life.remove("large")
    life.sync(after_fault=True)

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
from sites import Brick, Site, cut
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
    for root in [life.source.point, life.source.model.files]:
        users.write(root / name, data)
    users.sync_all(life.source.point, life.source.model.files)
    return name, data


def holders(site: Site, data: bytes) -> dict[Brick, Path]:
    """The file with this content on each brick that has it."""
    paths = ((brick, Path(top, name)) for brick in site.bricks() for top, _, names in os.walk(brick.path) for name in names)
    found = {}
    for brick, path in paths:
        try:
            if not path.is_symlink() and path.stat().st_size == len(data) and path.read_bytes() == data:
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
    for root in [site.point, site.model.files]:
        (root / name).unlink()
    life.work()
    life.sync()
    life.sync()


@step()
def fill_target(life: Life) -> None:
    """A round finds the disks full. Mounts still show the last one, and it goes on once there is room."""
    site = life.target
    for brick in site.bricks():
        room = os.statvfs(brick.disk)
        site.run("fallocate", f"--length={room.f_bavail * room.f_frsize - (256 << 10)}", brick.disk / "filler")
    for _ in range(10):
        plant(life)
    life.source.geo("start")
    site.wait_for("the round to fail", lambda: life.source.ask("volume", "geo-replication", "status")[0]["error"], 1)
    life.source.geo("stop")
    judge.check_mounts(site)
    for brick in site.bricks():
        (brick.disk / "filler").unlink()
    for path in list(life.source.model.files.glob("photo-*")):
        for root in [life.source.point, life.source.model.files]:
            (root / path.name).unlink()
    life.work()
    life.sync(after_fault=True)

"""One site: a cluster with one volume. Each server has a network namespace, each brick a disk, and a link joins the sites' bridges."""

import fcntl
import itertools
import json
import os
import shutil
import signal
import struct
import subprocess
import time
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Iterator

from cluster import Cluster, Failure
from model import Model
from testbed import FS_IOC_SHUTDOWN, HEAD_BYTES, MKFS, NO_LOG_FLUSH

DISK_BYTES = 256 << 20
LINK = "wan"
# The words of each command since the step began.
typed: list[list[str]] = []


@dataclass(frozen=True)
class Brick:
    host: str
    # Where its disk is mounted.
    disk: Path

    def __str__(self) -> str:
        return f"{self.host}:{self.path}"

    @property
    def path(self) -> Path:
        return self.disk / "brick"

    @property
    def image(self) -> Path:
        return self.disk.with_suffix(".image")


class Site(Cluster):
    """Needs network, mount and PID namespaces of its own, which clean up after it."""

    def __init__(self, program: str, work: Path, name: str, first_address: int) -> None:
        """`name` is also that of the volume and of the bridge."""
        super().__init__(program, work, slowdown=1)
        self.name, self.model, self.point = name, Model(work / f"model-{name}"), Path(f"/run/{name}")
        self.addresses, self.serials = itertools.count(first_address), itertools.count()
        self.pool: list[str] = []
        self.server_flags: list[str] = []
        self.layout: list[list[Brick]] = []
        self.mounted: dict[Path, subprocess.Popen] = {}
        # What the administrator knows: the servers that are lost for good, and those whose data directory was emptied.
        self.lost: set[str] = set()
        self.emptied: set[str] = set()
        # Backups of the store since the pool last changed, oldest first.
        self.backups: list[Path] = []
        self.run("ip", "link", "add", name, "address", f"02:00:00:00:00:{first_address:02x}", "up", "type", "bridge")
        self.client = self.new_host()

    def unique(self, prefix: str) -> str:
        return f"{prefix}-{self.name}{next(self.serials)}"

    def new_host(self) -> str:
        host = f"192.0.2.{next(self.addresses)}"
        self.run("ip", "netns", "add", host)
        self.run("ip", "link", "add", host, "master", self.name, "up", "type", "veth", "peer", "name", "eth0", "netns", host)
        self.run("ip", "-n", host, "address", "add", f"{host}/24", "dev", "eth0")
        for device in ["lo", "eth0"]:
            self.run("ip", "-n", host, "link", "set", device, "up")
        return host

    def spawn(self, name: str, *words: object) -> subprocess.Popen:
        """Runs on the server `name`, or else on the site's client."""
        host, words = (name, (*words, *self.server_flags)) if Path("/run/netns", name).exists() else (self.client, words)
        typed.append(list(map(str, words[1:])))
        # `status` may call a server by its host name.
        named = ["unshare", "--uts", "sh", "-c", 'echo "$0" >/proc/sys/kernel/hostname && exec "$@"', host]
        return super().spawn(name, "nsenter", f"--net=/run/netns/{host}", *named, *words)

    def force_new_cluster(self, server: str) -> None:
        """Starts a server as a cluster of its own."""
        self.server_flags = ["--force-new-cluster"]
        self.spawn_server(server)
        self.server_flags = []

    def attempt(self, *words: object, on: str | None = None) -> subprocess.CompletedProcess:
        """Runs brickraft as root on a server."""
        host = on or next(host for host in self.pool if host in self.servers)
        typed.append(list(map(str, words)))
        command = ["nsenter", f"--net=/run/netns/{host}", self.program, "--mode=script", f"--server={host}", *typed[-1]]
        began = time.strftime("%T", time.gmtime())
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=2 * self.patience, cwd=self.work)
        with open(self.work / "commands.txt", "a") as log:
            print(began, f"{host}#", *typed[-1], f"-> {done.returncode}\n{done.stdout[:1500]}{done.stderr[:1500]}", file=log)
        return done

    def do(self, *words: object, on: str | None = None) -> str:
        """The same for a command that must succeed."""
        if (done := self.attempt(*words, on=on)).returncode:
            raise Failure(f"at {self.name}, `{' '.join(map(str, words))}` failed: {done.stdout}{done.stderr}")
        return done.stdout

    def insist(self, *words: object) -> str:
        """The same for one that may fail while the cluster gets over a fault."""
        deadline = time.monotonic() + self.patience
        while time.monotonic() < deadline:
            if not (done := self.attempt(*words)).returncode:
                return done.stdout
            time.sleep(1)
        return self.do(*words)

    def refused(self, *words: object) -> str:
        if not (done := self.attempt(*words)).returncode:
            raise Failure(f"at {self.name}, `{' '.join(map(str, words))}` succeeded: {done.stdout}")
        return done.stdout + done.stderr

    def ask(self, *words: object) -> Any:
        return json.loads(self.do(*words, "--json"))

    def volume(self, command: str, *words: object, check: bool = True) -> str:
        line = ["volume", command, self.name, *words]
        return self.do(*line) if check else self.attempt(*line).stdout

    def geo(self, *words: object) -> str:
        return self.volume("geo-replication", *words)

    def snapshot(self, *words: object) -> str:
        return self.do("volume", "snapshot", *words)

    def boot(self, *servers: str) -> None:
        for server in servers:
            self.spawn_server(server)
        for server in servers:
            self.wait_for(server, lambda: not self.attempt("peer", "status", on=server).returncode, 0.3)

    def end(self, *servers: str, how: int = signal.SIGKILL) -> None:
        for server in servers:
            self.servers[server].send_signal(how)
        for server in servers:
            self.servers.pop(server).wait(self.patience)

    def new_server(self) -> str:
        self.boot(host := self.new_host())
        return host

    def empty(self, *servers: str) -> None:
        """Deletes the data directories of servers that are not running."""
        for server in servers:
            shutil.rmtree(f"/run/{server}")

    def bricks(self) -> list[Brick]:
        return [brick for group in self.layout for brick in group]

    def substitute(self, old: Brick, new: Brick) -> None:
        self.layout = [[new if brick == old else brick for brick in group] for group in self.layout]

    def new_brick(self, host: str) -> Brick:
        (brick := Brick(host, Path("/run", self.unique("disk")))).disk.mkdir()
        self.insert_disk(brick)
        return brick

    def new_group(self, copies: int) -> list[Brick]:
        return [self.new_brick(self.pool[(len(self.layout) + copy) % len(self.pool)]) for copy in range(copies)]

    def insert_disk(self, brick: Brick) -> None:
        """Mounts an empty one."""
        self.run("truncate", f"--size={DISK_BYTES}", brick.image)
        self.run(*MKFS["ext4"], "-m0", brick.image)
        self.attach(brick)

    def attach(self, brick: Brick) -> None:
        self.run("mount", "-o", "loop,noatime", brick.image, brick.disk)

    def detach(self, brick: Brick) -> None:
        def is_detached() -> bool:
            self.run("umount", brick.disk, check=False)
            return not is_mounted(brick.disk)

        self.wait_for(f"the release of {brick}", is_detached, 0.2)

    def shut_down(self, brick: Brick) -> None:
        """The disk fails all calls from now on, and loses what was not flushed."""
        descriptor = os.open(brick.disk, os.O_RDONLY)
        fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        os.close(descriptor)

    @contextmanager
    def filled(self, free_bytes: int) -> Iterator[None]:
        """Another program takes the rest of each disk meanwhile."""
        for brick in self.bricks():
            room = os.statvfs(brick.disk)
            self.run("fallocate", f"--length={room.f_bavail * room.f_frsize - free_bytes}", brick.disk / "filler")
        yield
        for brick in self.bricks():
            (brick.disk / "filler").unlink()

    def discard(self, *bricks: Brick) -> None:
        """Throws their disks away, also if they are in use."""
        for brick in bricks:
            self.run("umount", "--lazy", brick.disk)
            brick.image.unlink()

    def create(self, servers: int, groups: int, copies: int, level: int) -> None:
        self.pool = [self.new_host() for _ in range(servers)]
        self.boot(*self.pool)
        for server in self.pool[1:]:
            self.do("peer", "probe", server)
        for _ in range(groups):
            self.layout.append(self.new_group(copies))
        self.volume("create", *["replica", copies] * (copies > 1), *self.bricks(), "force", f"--format-level={level}")
        self.volume("set", "features.shard", "on", "features.shard-block-size", f"{HEAD_BYTES >> 20}MB")
        self.volume("start")
        self.insist("cluster", "secure")

    def back_up_store(self) -> None:
        self.do("snapshot", "save", backup := self.work / self.unique("store"), f"--endpoints={self.pool[0]}:2379")
        self.backups.append(backup)

    def mount(self, point: Path, path: str | None = None, *options: str) -> None:
        """`path` is what follows the colon, by default the volume."""
        point.mkdir(exist_ok=True)
        source, joined = f"{','.join(self.pool)}:{path or self.name}", ",".join(["noio_uring", f"op-timeout={self.patience}", *options])
        process = self.spawn(f"mounts-{self.name}", self.program, "mount", "--foreground", source, point, "-o", joined)
        self.mounted[point] = process
        self.wait_for(f"the mount of {source}", lambda: is_mounted(point) or process.poll() is not None)
        if process.returncode is not None:
            raise Failure(f"{source} cannot be mounted")

    def unmount(self, point: Path) -> None:
        def is_unmounted() -> bool:
            self.run("umount", "--no-canonicalize", point, check=False)
            return not is_mounted(point)

        self.wait_for(f"{point} to be idle", is_unmounted)
        if code := self.mounted.pop(point).wait(self.patience):
            raise Failure(f"the mount on {point} has exited with {code}")

    @contextmanager
    def new_mount(self, path: str | None = None, *options: str) -> Iterator[Path]:
        """One that has nothing cached."""
        self.mount(point := Path("/run", self.unique("mount")), path, *options)
        yield point
        self.unmount(point)

    @contextmanager
    def unmounted(self) -> Iterator[None]:
        """Takes the users' mount away meanwhile."""
        self.unmount(self.point)
        yield
        self.mount(self.point)


def is_mounted(point: Path) -> bool:
    return f" {point} " in Path("/proc/mounts").read_text()


def join(one: Site, other: Site) -> None:
    one.run("ip", "link", "add", LINK, "master", one.name, "up", "type", "veth", "peer", "name", f"{LINK}-end")
    one.run("ip", "link", "set", f"{LINK}-end", "master", other.name, "up")


@contextmanager
def cut(site: Site, port: str) -> Iterator[None]:
    """Drops all packets of a server, or of LINK. No socket is closed."""
    bridge = site.run("ip", "-o", "link", "show", port).split(" master ")[1].split()[0]
    site.run("ip", "link", "set", port, "nomaster")
    yield
    site.run("ip", "link", "set", port, "master", bridge)

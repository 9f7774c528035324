"""The concurrent tester's cluster, with a disk image for each server and a volume of two replica groups."""

import fcntl
import json
import os
import signal
import struct
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Iterator

from cluster import SERVERS, SOURCE, VOLUME, Cluster, Failure

# Commands go to ADMIN. Only VICTIM's disk is damaged.
ADMIN, VICTIM, PEER = SERVERS
# Not /run/mount, where mount(8) keeps its table.
MOUNT = Path("/run/volume")
HEAD_BYTES = 4 << 20
BLOCK_BYTES = 4096
SYNC_SECONDS = 1
# A damaged brick may stay out of its group. The checks go on without it after this time.
REJOIN_SECONDS = 20
FS_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
MKFS = {"ext4": ["mkfs.ext4", "-q", f"-b{BLOCK_BYTES}", "-I256", "-econtinue", "-Jsize=16"], "xfs": ["mkfs.xfs", "-q"]}


def disk(server: str) -> Path:
    return Path(f"/run/{server}-disk")


def image(server: str) -> Path:
    return Path(f"/run/{server}-image")


def directory(brick: str) -> Path:
    return Path(brick.split(":")[1])


class Testbed(Cluster):
    def __init__(self, program: str, work: Path, copies: list[str]) -> None:
        """`copies` has the server of each copy. The first is the primary of group 0, which has the root directory."""
        super().__init__(program, work, slowdown=1)
        self.copies, self.groups = copies, 2
        # The servers that run another program than commands and mounts do.
        self.programs: dict[str, str] = {}
        self.victim = self.bricks(0)[copies.index(VICTIM)]
        self.create_network()
        for point in [MOUNT, *map(disk, SERVERS)]:
            point.mkdir()

    def bricks(self, group: int) -> list[str]:
        return [f"{server}:{disk(server)}/{group}.{copy}" for copy, server in enumerate(self.copies)]

    def spawn_server(self, server: str) -> None:
        program, self.program = self.program, self.programs.get(server, self.program)
        try:
            super().spawn_server(server)
        finally:
            self.program = program

    def create(self, file_system: str, level: int) -> None:
        for server in set(self.copies):
            self.run("truncate", "--size=1G", image(server))
            self.run(*MKFS[file_system], image(server))
            self.attach(server)
        self.form_pool()
        replica = ["replica", len(self.copies)] if len(self.copies) > 1 else []
        self.volume("create", *replica, *self.bricks(0), *self.bricks(1), "force", f"--format-level={level}")
        self.volume("set", "features.shard-block-size", f"{HEAD_BYTES >> 20}MB")
        self.volume("set", "storage.sync-interval", SYNC_SECONDS)
        self.volume("start")
        self.wait_until_in_sync()

    def start_volume(self) -> None:
        """Starts it even if a brick is unusable."""
        self.volume("start", "force", check=False)

    def attempt(self, *words: object) -> subprocess.CompletedProcess:
        command = [self.program, "--mode=script", "--server", ADMIN, *map(str, words)]
        return subprocess.run(command, input="", capture_output=True, text=True, timeout=self.patience)

    def snapshot(self, name: str) -> None:
        self.run(self.program, "--server", ADMIN, "volume", "snapshot", "create", name, VOLUME, "no-timestamp")

    def status(self) -> dict[str, Any]:
        return json.loads(self.attempt("--json", "status").stdout)

    def alarms(self) -> list[str]:
        """What `status` says about damage, past damage included."""
        return [it["what"] for it in self.status()["verdict"]["findings"] if "damage" in it["kind"] or "held" in it["kind"]]

    def brick_states(self) -> dict[str, str]:
        volumes = json.loads(self.volume("status", "--json", check=False) or "[]")
        if "error" in volumes:
            return {}
        return {brick["name"]: brick["state"] for volume in volumes for brick in volume["bricks"] if brick["online"]}

    def is_in_sync(self) -> bool:
        """Whether all bricks of the running servers are."""
        states = list(self.brick_states().values())
        secondaries = sum(server in self.servers for server in self.copies) - 1
        return states.count("primary") == self.groups and states.count("in sync") == self.groups * secondaries

    def wait_until_in_sync(self) -> None:
        self.wait_for("the bricks to be in sync", self.is_in_sync, 0.2)

    def settle(self) -> None:
        deadline = time.monotonic() + REJOIN_SECONDS
        self.wait_for("the bricks", lambda: self.is_in_sync() or time.monotonic() > deadline, 0.5)

    def wait_for_checkpoint(self) -> None:
        self.wait_for("a checkpoint", lambda: not json.loads(self.volume("heal", "info", "--json"))["groups"][0]["dirty_buckets"], 1)

    def attach(self, server: str, *options: str, check: bool = True) -> None:
        self.run("mount", "-o", ",".join(["loop", "noatime", *options]), image(server), disk(server), check=check)

    def detach(self, server: str) -> None:
        def is_detached() -> bool:
            self.run("umount", disk(server), check=False)
            return f" {disk(server)} " not in Path("/proc/mounts").read_text()

        self.wait_for(f"{server} to release its disk", is_detached)

    def send(self, number: int, *servers: str) -> None:
        for server in servers:
            self.servers[server].send_signal(number)

    def end(self, number: int, *servers: str) -> None:
        self.send(number, *servers)
        for server in servers:
            self.servers.pop(server).wait(self.patience)

    def cut_power(self, *servers: str) -> None:
        """The disks lose their page cache and the uncommitted part of their journal. The store, on tmpfs, loses nothing."""
        self.send(signal.SIGSTOP, *servers)
        with_disks = set(servers) & set(self.copies)
        for server in with_disks:
            descriptor = os.open(disk(server), os.O_RDONLY)
            fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
            os.close(descriptor)
        self.end(signal.SIGKILL, *servers)
        for server in with_disks:
            self.detach(server)
            self.attach(server)

    def unmount(self) -> bool:
        """False while the mount is busy."""
        try:
            self.run("umount", "--no-canonicalize", MOUNT)
        except Failure as failure:
            if "target is busy" not in str(failure):
                raise
            return False
        return True

    @contextmanager
    def mounted(self) -> Iterator[subprocess.Popen]:
        """A new mount, which has nothing cached."""
        process = self.spawn("mount", self.program, "mount", "--foreground", SOURCE, MOUNT, "-o", "noio_uring,op-timeout=30")
        self.wait_for("the mount", lambda: f" {MOUNT} " in Path("/proc/mounts").read_text() or process.poll() is not None)
        if process.returncode is not None:
            raise Unmountable("the volume cannot be mounted")
        yield process
        # A mount can be busy for a moment after its last use.
        self.wait_for("an idle mount", self.unmount)
        # A power cut kills it.
        if process.wait(self.patience) not in (0, -signal.SIGKILL):
            raise Failure(f"the mount has exited with {process.returncode}")


class Unmountable(Failure):
    """The mount has exited before it served."""

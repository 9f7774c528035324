"""Three servers with one volume, and client hosts on a bridge. Each host has a network namespace, so that it can be cut off alone."""

import os
import re
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Callable

from access import Library, Mount
from workloads import HEAD_BYTES

NAMESPACES = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
SERVERS = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
VOLUME = "v"
SOURCE = f"{','.join(SERVERS)}:{VOLUME}"
DEFAULT_SESSION_SECONDS = 10
# The test in mod.rs that becomes the library's agent.
AGENT_TEST = "concurrent::hosts_that_share_files_lose_no_update"


class Failure(Exception):
    """The round cannot go on."""


@dataclass
class Host:
    name: str
    # The mount point, or the agent's socket.
    path: Path
    process: subprocess.Popen
    access: type[Mount] | type[Library]


def has_fuse_over_io_uring() -> bool:
    disabled = Path("/proc/sys/kernel/io_uring_disabled")
    return Path("/sys/module/fuse/parameters/enable_uring").exists() and disabled.exists() and disabled.read_text() != "2\n"


class Cluster:
    """Needs network, mount and PID namespaces of its own, which clean up after it."""

    def __init__(self, program: str, work: Path, slowdown: int) -> None:
        self.program, self.work, self.slowdown = program, work, slowdown
        # Seconds after which something counts as hung.
        self.patience = 120 * slowdown
        self.servers: dict[str, subprocess.Popen] = {}
        self.hosts: list[Host] = []
        self.groups, self.session_seconds = 0, DEFAULT_SESSION_SECONDS

    def run(self, *words: object, check: bool = True) -> str:
        done = subprocess.run(list(map(str, words)), input="", capture_output=True, text=True, timeout=self.patience)
        if check and done.returncode:
            raise Failure(f"{' '.join(done.args)}: {done.stdout}{done.stderr}")
        return done.stdout

    def volume(self, command: str, *words: object, check: bool = True) -> str:
        return self.run(self.program, "--mode=script", "--server", SERVERS[0], "volume", command, VOLUME, *words, check=check)

    def spawn(self, name: str, *words: object) -> subprocess.Popen:
        with open(self.work / f"{name}.log", "a") as log:
            return subprocess.Popen(list(map(str, words)), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def wait_for(self, what: str, probe: Callable[[], object], interval: float = 0.05) -> None:
        deadline = time.monotonic() + self.patience
        while not probe():
            for name, process in [*self.servers.items(), *((host.name, host.process) for host in self.hosts)]:
                if process.poll() is not None:
                    raise Failure(f"{name} has exited with {process.returncode}")
            if time.monotonic() > deadline:
                raise Failure(f"waited {self.patience} s for {what}")
            time.sleep(interval * self.slowdown)

    def create_network(self) -> None:
        self.run("mount", "-t", "tmpfs", "-o", "mode=755", "none", "/run")
        self.run("ip", "link", "set", "lo", "up")
        # Without an address of its own, the bridge would change it when a port leaves.
        self.run("ip", "link", "add", "lan", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        for server in SERVERS:
            self.run("ip", "address", "add", f"{server}/24", "dev", "lan")

    def form_pool(self) -> None:
        self.boot(*SERVERS)
        for server in SERVERS[1:]:
            self.run(self.program, "--server", SERVERS[0], "peer", "probe", server)

    def start(self, groups: int, session_seconds: int) -> None:
        self.create_network()
        self.form_pool()
        self.volume("create", "replica", 2, *(brick for _ in range(groups) for brick in self.next_group()), "force")
        for option in [("cluster.min-free-disk", "0%"), ("features.shard", "on"), ("features.shard-block-size", f"{HEAD_BYTES >> 20}MB")]:
            self.volume("set", *option)
        try:
            self.volume("set", "network.session-timeout", session_seconds)
            self.session_seconds = session_seconds
        except Failure as refusal:
            print(f"assuming a release before 0.5.0: {refusal}".splitlines()[0][:200])
        self.volume("start")
        self.wait_until_in_sync()

    def restart(self, backup: Path | None) -> None:
        for process in self.servers.values():
            process.kill()
        for server in SERVERS:
            self.servers.pop(server).wait()
            if backup:
                shutil.rmtree(f"/run/{server}")
                members = ",".join(f"{member}=http://{member}:2380" for member in SERVERS)
                flags = [f"--name={server}", f"--data-dir=/run/{server}", f"--initial-advertise-peer-urls=http://{server}:2380"]
                self.run(self.program, "snapshot", "restore", backup, *flags, f"--initial-cluster={members}")
        self.boot(*SERVERS)
        if backup:
            self.wait_for("the recovery", self.is_recovered, 0.3)
        self.wait_until_in_sync()

    def is_recovered(self) -> bool:
        """After a failover since the backup, the bricks are newer than the store. They stay offline until the manual's recipe is followed."""
        if "newer than the store's records" in self.run(self.program, "--server", SERVERS[0], "status", check=False):
            print("    the bricks are newer than the restored store")
            self.volume("recover", check=False)
        return len(self.primaries()) == self.groups

    def boot(self, *servers: str) -> None:
        for server in servers:
            self.spawn_server(server)
        for server in servers:
            self.wait_for(server, lambda: self.run(self.program, "--server", server, "peer", "status", check=False), 0.2)

    def spawn_server(self, server: str) -> None:
        flags = [f"--name={server}", f"--data-dir=/run/{server}", f"--listen-brick-addr={server}:24007"]
        flags += [f"--{flag}-client-urls=http://{server}:2379" for flag in ["listen", "advertise"]]
        flags += [f"--{flag}-peer-urls=http://{server}:2380" for flag in ["listen", "initial-advertise"]]
        self.servers[server] = self.spawn(server, self.program, "server", *flags)

    def next_group(self) -> list[str]:
        self.groups += 1
        return [f"{SERVERS[(self.groups + copy) % len(SERVERS)]}:{self.work}/bricks/{self.groups}.{copy}" for copy in range(2)]

    def primaries(self) -> list[str]:
        return re.findall(r"([\d.]+):/.*\bprimary\b", self.volume("status", check=False))

    def wait_until_in_sync(self) -> None:
        def is_in_sync() -> bool:
            info = self.volume("heal", "info", check=False)
            return "in sync" in info and "out of sync" not in info and len(self.primaries()) == self.groups

        self.wait_for("the bricks to be in sync", is_in_sync, 0.3)

    def mounts(self) -> list[Host]:
        return [host for host in self.hosts if host.access is Mount]

    def add_host(self, name: str, access: type[Mount] | type[Library], *command: object) -> None:
        self.run("ip", "netns", "add", name)
        self.run("ip", "link", "add", name, "master", "lan", "up", "type", "veth", "peer", "name", "eth0", "netns", name)
        self.run("ip", "-n", name, "address", "add", f"192.0.2.{101 + len(self.hosts)}/24", "dev", "eth0")
        self.run("ip", "-n", name, "link", "set", "eth0", "up")
        self.hosts.append(Host(name, Path("/run", name), self.spawn(name, "nsenter", f"--net=/run/netns/{name}", *command), access))

    def add_mount(self, transport: str) -> None:
        point = Path(f"/run/{transport}{len(self.hosts)}")
        point.mkdir()
        options = f"{transport},op-timeout={self.patience}"
        self.add_host(point.name, Mount, self.program, "mount", "--foreground", SOURCE, point, "-o", options)
        self.wait_for(point.name, lambda: os.path.ismount(point))

    def add_library(self, tests: str) -> None:
        socket = Path("/run/library")
        self.add_host(socket.name, Library, "env", f"BRICKRAFT_TESTER_AGENT={SOURCE} {socket}", tests, "--exact", "--nocapture", AGENT_TEST)
        self.wait_for("the library's agent", socket.exists)

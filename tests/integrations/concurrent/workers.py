"""The processes that run one workload on all hosts."""

import ctypes
import errno
import json
import multiprocessing
import os
import random
import time
import traceback
from typing import Callable

from cluster import Cluster, Failure, Host
from history import Event
from workloads import Workload

PROCESSES_PER_HOST = 3
FIRST_UID = 2000


class Control(ctypes.Structure):
    """Memory that a worker shares with the main process."""

    _fields_ = [("steps", ctypes.c_long), ("is_paused", ctypes.c_bool), ("must_reopen", ctypes.c_bool), ("must_stop", ctypes.c_bool)]


def guarded(load: Workload, action: Callable[[], None]) -> bool:
    """Records an error, and then closes the files as an application would. Returns whether the action succeeded."""
    began = time.monotonic()
    try:
        action()
        return True
    except Exception as error:
        name = errno.errorcode.get(getattr(error, "errno", None), type(error).__name__)
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename.endswith("workloads.py")]
        load.record("error", name, began, f"{error} in {' > '.join(f'{frame.name}:{frame.lineno}' for frame in frames)}")
    guarded(load, load.close)
    time.sleep(0.05)
    return False


def work(load: Workload, control: Control, slowdown: int) -> None:
    while not control.must_stop:
        if control.must_reopen:
            guarded(load, load.sync)
            guarded(load, load.close)
            control.must_reopen = False
        if control.is_paused:
            time.sleep(0.05 * slowdown)
            continue
        guarded(load, load.step)
        control.steps += 1
        if random.random() < 0.02 and load.descriptors:
            guarded(load, load.sync)
        # Bursts let one host gain leases.
        time.sleep(random.choices([0, random.expovariate(100), random.random() / 2], [100, 100, 1])[0] * slowdown)


class Workers:
    """Only child processes use the volume, so that the main process can report a hang."""

    def __init__(self, cluster: Cluster, kind: type[Workload], name: str, is_striped: bool) -> None:
        self.cluster, self.name, self.hosts = cluster, name, cluster.hosts * PROCESSES_PER_HOST
        self.load = kind(name, len(self.hosts), is_striped)
        self.controls = multiprocessing.RawArray(Control, len(self.hosts))
        self.history_file = cluster.work / f"{name}.jsonl"
        self.children: list[multiprocessing.Process] = []

    def fork(self, rank: int, action: Callable[[], None], uid: int = 0) -> None:
        load, host, seed = self.load, self.hosts[rank], random.random()

        def child() -> None:
            random.seed(seed)
            os.setsid()
            os.umask(0)
            with open(self.history_file, "ab", buffering=0) as file:
                load.fs, load.host, load.rank = host.access(host.path), host.name, rank
                os.setuid(uid)
                guarded(load, action)
                guarded(load, load.close)
                file.write("".join(json.dumps(event) + "\n" for event in load.events).encode())

        self.children.append(multiprocessing.get_context("fork").Process(target=child, name=f"{host.name}/{rank}"))
        self.children[-1].start()

    def join(self) -> None:
        while self.children:
            child = self.children.pop()
            self.cluster.wait_for(f"{child.name} of {self.name} to end", lambda: not child.is_alive(), 0.01)
            if child.exitcode:
                raise Failure(f"{child.name} of {self.name} has exited with {child.exitcode}")

    def create(self, host: Host) -> None:
        self.fork(self.hosts.index(host), self.load.create)
        self.join()

    def start(self) -> None:
        # Each has its own session and a random user, or the fence after one's lost lock would hide another's missing fence.
        for rank, control in enumerate(self.controls):
            self.fork(rank, lambda: work(self.load, control, self.cluster.slowdown), FIRST_UID + random.randrange(1000))

    def on(self, hosts: list[Host]) -> list[Control]:
        return [control for control, host in zip(self.controls, self.hosts) if host in hosts]

    def finish(self) -> list[Event]:
        """Waits for the workers, which must have been told to stop, and adds each host's view of the final state."""
        self.join()
        for rank in range(len(self.cluster.hosts)):
            self.fork(rank, self.load.inspect)
        self.join()
        return [Event(*json.loads(line)) for line in self.history_file.read_text().splitlines()]

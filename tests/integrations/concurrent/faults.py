"""The faults, each of which is injected once while some workloads run."""

import random
import signal
import time
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Callable, Iterator

from cluster import SERVERS, Cluster, Failure, Host
from history import NO_OUTAGE, Outage
from workers import Control, Workers


@dataclass
class Phase:
    cluster: Cluster
    workloads: list[Workers]
    victim: Host
    # The other hosts join only when the victim is away.
    starts_alone: bool
    outage: Outage = NO_OUTAGE

    @property
    def others(self) -> list[Host]:
        return [host for host in self.cluster.hosts if host is not self.victim]

    def controls(self, hosts: list[Host]) -> list[Control]:
        return [control for workers in self.workloads for control in workers.on(hosts)]

    def let_work(self, hosts: list[Host], seconds: float) -> None:
        """Waits for that time, and until each workload has begun and completed a step on each of the hosts."""
        marks = [(workers, host, [control.steps for control in workers.on([host])]) for workers in self.workloads for host in hosts]
        time.sleep(seconds * self.cluster.slowdown)
        for workers, host, before in marks:
            has_progressed = lambda: any(control.steps > steps + 1 for control, steps in zip(workers.on([host]), before))
            self.cluster.wait_for(f"progress of {workers.name} on {host.name}", has_progressed)

    def pause_others(self, is_paused: bool) -> None:
        self.pause(self.others, is_paused)

    def pause(self, hosts: list[Host], is_paused: bool) -> None:
        for control in self.controls(hosts):
            control.is_paused = is_paused

    def close_files(self, hosts: list[Host]) -> None:
        for control in self.controls(hosts):
            control.must_reopen = True
        for workers in self.workloads:
            self.cluster.wait_for(f"{workers.name} to sync and close its files", lambda: not any(it.must_reopen for it in workers.on(hosts)))

    def run(self, fault: Callable[["Phase"], None]) -> None:
        self.pause_others(self.starts_alone)
        for workers in self.workloads:
            workers.start()
        self.let_work([self.victim] if self.starts_alone else self.cluster.hosts, 1)
        fault(self)
        self.let_work(self.cluster.hosts, 0.5)
        for control in self.controls(self.cluster.hosts):
            control.must_stop = True


@contextmanager
def cut(phase: Phase) -> Iterator[None]:
    """Packets vanish. The host's link stays up, and no socket is closed."""
    phase.cluster.run("ip", "link", "set", phase.victim.name, "nomaster")
    yield
    phase.cluster.run("ip", "link", "set", phase.victim.name, "master", "lan")


@contextmanager
def cut_with_restart(phase: Phase, restores: bool) -> Iterator[None]:
    """Before the cut ends all servers restart, perhaps with a backup of the store from its beginning."""
    cluster, backup = phase.cluster, phase.cluster.work / "backup"
    with cut(phase):
        cluster.run(cluster.program, "--endpoints", f"{SERVERS[0]}:2379", "snapshot", "save", backup)
        yield
        # A restore would rightly fence the others too.
        phase.pause_others(True)
        phase.close_files(phase.others)
        time.sleep(2 * cluster.slowdown)
        cluster.restart(backup if restores else None)
    phase.pause_others(False)


@contextmanager
def freeze(phase: Phase) -> Iterator[None]:
    phase.victim.process.send_signal(signal.SIGSTOP)
    yield
    phase.victim.process.send_signal(signal.SIGCONT)


@contextmanager
def absence(phase: Phase, cause: AbstractContextManager) -> Iterator[float]:
    """Yields its start. Often the victim first works alone, so that it leaves with leases, locks and deferred changes."""
    if random.random() < 0.5:
        phase.pause_others(True)
        phase.let_work([phase.victim], random.uniform(1, 2.5))
    began = time.monotonic()
    with cause:
        phase.pause_others(False)
        yield began


def within_session(phase: Phase, cause: AbstractContextManager) -> None:
    # TCP's backoff can double the time.
    with absence(phase, cause):
        time.sleep(phase.cluster.session_seconds / 5)


def beyond_session(phase: Phase, cause: AbstractContextManager) -> None:
    with absence(phase, cause) as began:
        time.sleep(phase.cluster.session_seconds)
        phase.let_work(phase.others, 1)
    # The old descriptors are used first.
    phase.let_work([phase.victim], 0.3)
    phase.close_files([phase.victim])
    phase.outage = Outage(phase.victim.name, began, time.monotonic())


def failover(phase: Phase) -> None:
    cluster = phase.cluster
    cluster.wait_until_in_sync()
    process = cluster.servers.pop(server := random.choice(cluster.primaries()))
    process.kill()
    process.wait()
    phase.let_work(cluster.hosts, 2)
    cluster.boot(server)
    cluster.wait_until_in_sync()


def remount(phase: Phase) -> None:
    for host in phase.cluster.mounts():
        phase.cluster.run(phase.cluster.program, "remount", host.path)


def rebalance(phase: Phase) -> None:
    cluster = phase.cluster
    cluster.volume("add-brick", *cluster.next_group(), "force")
    cluster.wait_until_in_sync()
    cluster.volume("rebalance", "start")
    has_ended, limit = lambda: "in progress" not in cluster.volume("rebalance", "status"), time.monotonic() + cluster.patience / 4
    cluster.wait_for("the rebalance", lambda: has_ended() or time.monotonic() > limit, 0.5)
    # A volume's first rebalance can need minutes to scan a directory in which mounts keep making directories.
    phase.pause(cluster.hosts, True)
    cluster.wait_for("the rebalance of an idle volume", has_ended, 0.5)
    phase.pause(cluster.hosts, False)
    if "completed" not in (status := cluster.volume("rebalance", "status")):
        raise Failure(status)


# Seed 1 keeps this order, so that a short run has faults of different kinds.
FAULTS: dict[str, Callable[[Phase], None]] = {
    "long-cut": lambda phase: beyond_session(phase, cut(phase)),
    "short-freeze": lambda phase: within_session(phase, freeze(phase)),
    "remount": remount,
    "failover": failover,
    "rebalance": rebalance,
    "short-cut": lambda phase: within_session(phase, cut(phase)),
    "long-freeze": lambda phase: beyond_session(phase, freeze(phase)),
    "long-cut-restart": lambda phase: beyond_session(phase, cut_with_restart(phase, restores=False)),
    "long-cut-restore": lambda phase: beyond_session(phase, cut_with_restart(phase, restores=True)),
    "none": lambda phase: phase.let_work(phase.cluster.hosts, 2),
}

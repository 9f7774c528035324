"""Crashes servers in the middle of repairs. A half-written copy must not pass for a good one afterwards."""

import ctypes
import os
import random
import re
import select
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Callable, Iterator

from specimens import describe, sync
from testbed import VICTIM, Testbed, disk

INTERRUPT = "interrupt"
HEAL_CRASHES_MAX = 12
HEAL_SECONDS = 8
# The changes to the disk that are let through before a crash.
CHANGES_MAX = 10
POLL_SECONDS = 0.1
FAN_CLOEXEC, FAN_REPORT_DFID_NAME, FAN_MARK_ADD_FILESYSTEM = 0x1, 0xC00, 0x101
FAN_MODIFY, FAN_ATTRIB, FAN_CREATE = 0x2, 0x4, 0x100


@contextmanager
def watch_disk() -> Iterator[int]:
    """A fanotify descriptor. Its reader has real-time priority, so that it can stop a server before its next system call."""
    libc, mask = ctypes.CDLL(None, use_errno=True), ctypes.c_uint64(FAN_MODIFY | FAN_ATTRIB | FAN_CREATE)
    events = libc.fanotify_init(FAN_REPORT_DFID_NAME | FAN_CLOEXEC, os.O_RDONLY)
    if events < 0 or libc.fanotify_mark(events, FAN_MARK_ADD_FILESYSTEM, mask, -1, bytes(disk(VICTIM))):
        raise OSError(ctypes.get_errno(), "fanotify")
    os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(1))
    try:
        yield events
    finally:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        os.close(events)


def stop_in_repair(bed: Testbed, chance: random.Random, start: Callable[[], Callable[[], bool]]) -> bool:
    """Stops all servers after a few changes to objects. `start` returns a test for the end of what it starts. False if that came first."""
    with watch_disk() as events:
        has_ended, count = start(), chance.randint(1, CHANGES_MAX)
        while count > 0:
            if select.select([events], [], [], POLL_SECONDS)[0]:
                # A brick reaches objects through its index, where their names are gfids.
                count -= len(re.findall(rb"[0-9a-f]{32}", os.read(events, 1 << 16)))
            elif has_ended():
                return False
        bed.send(signal.SIGSTOP, VICTIM, *bed.servers)
    return True


def crash(bed: Testbed, chance: random.Random) -> None:
    """Ends all servers of the group, or one. The others go on."""
    everyone = sorted(set(bed.copies))
    servers = chance.choice([everyone, everyone, [chance.choice(everyone)]])
    if chance.random() < 0.5:
        bed.end(signal.SIGKILL, *servers)
    else:
        # This commits the file system's journal, and leaves the data in the page cache.
        (disk(VICTIM) / "commit").touch()
        sync(disk(VICTIM) / "commit")
        bed.cut_power(*servers)
    bed.send(signal.SIGCONT, *bed.servers)


def absent(bed: Testbed) -> set[str]:
    return set(bed.copies) - set(bed.servers)


def interrupt_heal(bed: Testbed, chance: random.Random) -> int:
    def start() -> Callable[[], bool]:
        for server in absent(bed):
            bed.spawn_server(server)
        deadline = time.monotonic() + HEAL_SECONDS
        return lambda: time.monotonic() > deadline

    crashes = 0
    while crashes < HEAL_CRASHES_MAX and stop_in_repair(bed, chance, start):
        crash(bed, chance)
        crashes += 1
    bed.boot(*absent(bed))
    return crashes


def interrupt_reads(bed: Testbed, chance: random.Random, tops: list[Path]) -> int:
    crashes = 0
    with bed.mounted(), ThreadPoolExecutor(1) as reader:
        for top in tops:
            if stop_in_repair(bed, chance, lambda: reader.submit(describe, top).done):
                crash(bed, chance)
                crashes += 1
                bed.boot(*absent(bed))
                bed.settle()
    return crashes


def interrupt_repairs(bed: Testbed, tops: list[Path], seed: str) -> int:
    """Interrupts the heal of the absent bricks, or else the repair that a read of each tree starts. Returns how often."""
    chance = random.Random(seed)
    return interrupt_heal(bed, chance) if absent(bed) else interrupt_reads(bed, chance, tops)

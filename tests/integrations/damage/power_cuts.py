"""Power cuts under load, with no damage: what was synced stays, synced deletions too, and nothing is reported."""

import itertools
import os
import random
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Iterator

from checks import Violation, read_copy
from cluster import SERVERS
from scenarios import LEVELS
from specimens import ELSEWHERE, FEATURES, Tree, describe, differences, sync
from targets import SHARED
from testbed import ADMIN, MOUNT, PEER, VICTIM, Testbed

WRITERS = 3
SPECIMENS_MAX = 6


class Writer:
    """Creates and deletes specimens. The one that a cut interrupts is not checked, but must be readable."""

    def __init__(self, number: int, model: Path, seed: int) -> None:
        self.names, self.model = (f"{number}-{count}" for count in itertools.count()), model
        self.random = random.Random(f"{seed} {number}")
        self.synced: dict[str, Tree] = {}
        self.deleted: set[str] = set()

    def create(self) -> None:
        name, feature = next(self.names), self.random.choice(list(FEATURES.values()))
        for root in [self.model, MOUNT]:
            (root / name).mkdir()
            list(feature(root / name / "it"))
        for path in [*(self.model / name).rglob("*"), self.model / name, self.model]:
            if path.is_file() or path.is_dir():
                sync(MOUNT / path.relative_to(self.model))
        self.synced[name] = describe(self.model / name)

    def delete(self) -> None:
        del self.synced[name := self.random.choice(list(self.synced))]
        shutil.rmtree(MOUNT / name)
        sync(MOUNT)
        self.deleted.add(name)

    def run(self) -> None:
        """Ends with an error when the mount does."""
        while True:
            (self.create if len(self.synced) < SPECIMENS_MAX else self.delete)()

    def check(self) -> Iterator[tuple[str, str]]:
        for name, tree in self.synced.items():
            yield from ((kind, f"{name}: {detail}") for kind, detail in differences(MOUNT / name, tree, allows_eio=False))
        yield from (("wrong", f"the deleted {name} is back") for name in self.deleted.intersection(os.listdir(MOUNT)))


def cut_under_load(bed: Testbed, writers: list[Writer], servers: list[str]) -> None:
    """The mount dies too, so that it cannot send anything again."""
    with bed.mounted() as mount, ThreadPoolExecutor(WRITERS) as pool:
        try:
            before, runs = [len(writer.deleted) for writer in writers], [pool.submit(writer.run) for writer in writers]
            has_progressed = lambda: all(len(writer.deleted) > count for writer, count in zip(writers, before))
            bed.wait_for("the writers", lambda: has_progressed() or any(run.done() for run in runs))
            time.sleep(random.uniform(0, 1.5))
            for run in runs:
                if run.done():
                    run.result()
            bed.send(signal.SIGSTOP, *servers)
        finally:
            mount.kill()
    bed.cut_power(*servers)
    bed.boot(*servers)
    bed.wait_until_in_sync()


def check(bed: Testbed, writers: list[Writer]) -> Iterator[tuple[str, str]]:
    with bed.mounted():
        for writer in writers:
            yield from writer.check()
        for (name, what), found in describe(MOUNT).items():
            # The servers may be finishing an interrupted deletion.
            if isinstance(found, OSError) and not isinstance(found, FileNotFoundError):
                yield "error", f"{what} of {name}: {found.strerror}"
    bed.volume("scrub", "--wait")
    yield from (("alarm", alarm) for alarm in bed.alarms())


def cut_power(program: str, work: Path, seed: int, cuts: int) -> Iterator[Violation]:
    random.seed(seed)
    bed = Testbed(program, work, [VICTIM, PEER, ADMIN][: 2 + seed // 2 % 2])
    bed.create("ext4" if seed % 2 else "xfs", LEVELS[0])
    # After each cut, the dead mount's leases must expire.
    bed.volume("set", "network.session-timeout", 6)
    with bed.mounted():
        for root in [work / "model", MOUNT]:
            (root / ELSEWHERE).mkdir(parents=True)
    writers = [Writer(number, work / "model", seed) for number in range(WRITERS)]
    for cut in range(cuts):
        cut_under_load(bed, writers, random.choice([SERVERS, SERVERS, [VICTIM], [PEER]]))
        yield from (Violation(SHARED, kind, f"after cut {cut + 1}, {detail}") for kind, detail in check(bed, writers))
    bed.wait_for("status to be WELL", lambda: bed.status()["verdict"]["state"] == "well", 1)
    for first, *others in map(bed.bricks, range(bed.groups)):
        bed.wait_for("equal copies", lambda: all(read_copy(first) == read_copy(other) for other in others), 1)

"""Power cuts under load, with no damage: what was synced stays, synced deletions too, and nothing is reported."""

import itertools
import os
import random
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Callable, Iterator

from checks import Violation, read_copy
from cluster import SERVERS, VOLUME
from scenarios import LEVELS
from specimens import ELSEWHERE, FEATURES, Tree, describe, differences, sync
from targets import SHARED, objects, walk
from testbed import ADMIN, MOUNT, PEER, VICTIM, Testbed, directory

WRITERS = 3
SPECIMENS_MAX = 6
GFID_BYTES = 16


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
        # A link or a device cannot be synced. The disks' logs are in order, so a later change of its directory takes its attributes along.
        os.utime(MOUNT / name)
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
            yield from ((kind, f"{name}: {detail}") for kind, detail in differences(MOUNT / name, tree, allowed=()))
        yield from (("wrong", f"the deleted {name} is back") for name in self.deleted.intersection(os.listdir(MOUNT)))


def cut_under_load(bed: Testbed, writers: list[Writer], servers: list[str], before_cut: Callable[[], object] = lambda: None) -> None:
    """The mount dies too, so that it cannot send anything again."""
    with bed.mounted() as mount, ThreadPoolExecutor(WRITERS) as pool:
        try:
            before, runs = [len(writer.deleted) for writer in writers], [pool.submit(writer.run) for writer in writers]
            has_progressed = lambda: all(len(writer.deleted) > count for writer, count in zip(writers, before))
            bed.wait_for("the writers", lambda: has_progressed() or any(run.done() for run in runs))
            before_cut()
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


def check(bed: Testbed, writers: list[Writer], scrubs: bool = True) -> Iterator[tuple[str, str]]:
    with bed.mounted():
        for writer in writers:
            yield from writer.check()
        for (name, what), found in describe(MOUNT).items():
            # The servers may be finishing an interrupted deletion.
            if isinstance(found, OSError) and not isinstance(found, FileNotFoundError):
                yield "error", f"{what} of {name}: {found.strerror}"
    if scrubs:
        bed.volume("scrub", "--wait")
    yield from (("alarm", alarm) for alarm in bed.alarms())


def prepare(bed: Testbed, work: Path, seed: int, level: int) -> list[Writer]:
    random.seed(seed)
    bed.create("ext4" if seed % 2 else "xfs", level)
    with bed.mounted():
        for root in [work / "model", MOUNT]:
            (root / ELSEWHERE).mkdir(parents=True)
    return [Writer(number, work / "model", seed) for number in range(WRITERS)]


def copies_of(seed: int) -> list[str]:
    return [VICTIM, PEER, ADMIN][: 2 + seed // 2 % 2]


def cut_and_finish(bed: Testbed, writers: list[Writer], cuts: int) -> Iterator[Violation]:
    # After each cut, the dead mount's leases must expire.
    bed.volume("set", "network.session-timeout", 6)
    for cut in range(cuts):
        cut_under_load(bed, writers, random.choice([SERVERS, SERVERS, [VICTIM], [PEER]]))
        yield from (Violation(SHARED, kind, f"after cut {cut + 1}, {detail}") for kind, detail in check(bed, writers))
    bed.wait_for("status to be WELL", lambda: bed.status()["verdict"]["state"] == "well", 1)
    for first, *others in map(bed.bricks, range(bed.groups)):
        bed.wait_for("equal copies", lambda: all(read_copy(first) == read_copy(other) for other in others), 1)


def cut_power(program: str, work: Path, seed: int, cuts: int) -> Iterator[Violation]:
    bed = Testbed(program, work, copies_of(seed))
    yield from cut_and_finish(bed, prepare(bed, work, seed, LEVELS[0]), cuts)


def upgrade(program: str, work: Path, seed: int, released: str) -> Iterator[Violation]:
    """Each server gets the new program at a power cut. Further cuts interrupt the rise of the format level, and the scrub that seals."""
    bed = Testbed(released, work, copies_of(seed))
    writers = prepare(bed, work, seed, LEVELS[1])

    def raise_level() -> None:
        # The servers may still count the old program's last mount.
        bed.wait_for("the upgrade", lambda: bed.attempt("volume", "upgrade", VOLUME).returncode == 0, 1)

    steps = [(f"the upgrade of {server}", [server], partial(bed.programs.update, {server: program})) for server in random.sample(SERVERS, len(SERVERS))]
    steps += [("`volume upgrade`", SERVERS, raise_level), ("the first scrub", SERVERS, lambda: bed.volume("scrub", check=False))]
    for what, servers, step in steps:
        cut_under_load(bed, writers, servers, step)
        bed.program = program if len(bed.programs) == len(SERVERS) else released
        yield from (Violation(SHARED, kind, f"after {what}, {detail}") for kind, detail in check(bed, writers, scrubs=False))
    yield from cut_and_finish(bed, writers, 2)
    for brick in (brick for group in range(bed.groups) for brick in bed.bricks(group)):
        for path, entry in objects(walk(directory(brick))).items():
            if len(entry.attributes.get("trusted.brickraft.gfid", b"")) == GFID_BYTES:
                yield Violation(SHARED, "unrepaired", f"{brick}/{path} has no seal after a scrub")

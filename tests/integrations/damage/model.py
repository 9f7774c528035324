"""Fills a volume with specimens, and keeps the tester's own record of them."""

import itertools
import os
from pathlib import Path
from typing import Iterator

from cluster import Failure
from specimens import ELSEWHERE, FEATURES, PROJECT, Tree, describe, sync, write
from targets import GFID, SHARED, Labels
from testbed import MOUNT, Testbed, directory

SNAPSHOT = "before"
ATTEMPTS_MAX = 200


class Model:
    def __init__(self, root: Path, features: dict[str, str]) -> None:
        """`features` has the feature of each specimen."""
        self.root, self.features, self.labels = root, features, Labels()
        self.in_snapshot: dict[str, Tree] = {}
        self.tried = 0
        root.mkdir()

    def make_directories(self, bed: Testbed, names: list[str], group: int) -> None:
        """Each gets a bucket of its own in that group, so that specimens share no journal entry, index directory or version."""
        pending, far = list(names), directory(bed.bricks(group)[0]) / ".brickraft/far"
        for _ in range(ATTEMPTS_MAX):
            # The bucket depends on the first name.
            for candidate in (candidates := [MOUNT / f"new{self.tried + number}" for number in range(len(pending))]):
                candidate.mkdir()
            self.tried += len(candidates)
            sync(MOUNT)
            for candidate in candidates:
                link = directory(bed.victim) / candidate.name
                gfid = GFID.findall(os.readlink(link))[0] if link.is_symlink() else None
                if gfid and gfid[:4] not in {"0000", *self.labels.buckets} and (far / f"{gfid}.{1:032x}").exists():
                    candidate.rename(MOUNT / (name := pending.pop()))
                    (self.root / name).mkdir()
                    self.labels.add_specimen(name, gfid)
                else:
                    candidate.rmdir()
            if not pending:
                return
        raise Failure(f"new directories do not go to group {group}")

    def begin(self, bed: Testbed, names: list[str]) -> list[Iterator[None]]:
        self.make_directories(bed, names, 0)
        steps = [FEATURES[self.features[name]](root / name / "it") for name in names for root in [self.root, MOUNT]]
        for step in steps:
            next(step)
        return steps

    def fill(self, bed: Testbed) -> Iterator[None]:
        """Yields once, between the specimens' two steps. The end of a mount syncs all that it wrote."""
        with bed.mounted():
            self.make_directories(bed, [ELSEWHERE, PROJECT], 1)
            if "reserved" in self.features.values():
                bed.volume("quota", "enable")
                bed.volume("quota", "limit-usage", f"/{PROJECT}", "1GB")
            steps = self.begin(bed, early := [name for name, feature in self.features.items() if feature == "snapshot"])
            # Objects have a project label only after a snapshot.
            bed.snapshot(SNAPSHOT)
            self.in_snapshot = {name: describe(self.root / name) for name in early}
            steps += self.begin(bed, [name for name in self.features if name not in early])
        yield
        with bed.mounted():
            for step in steps:
                next(step, None)

    def replace_notes(self, bed: Testbed, note: str) -> None:
        """Gives the next heal a reason to visit each specimen."""
        with bed.mounted():
            for name, root in itertools.product(self.features, [self.root, MOUNT]):
                for old in list((root / name).glob("*.note")):
                    old.unlink()
                write(root / name / f"{note}.note", 100)

    def expected(self) -> Iterator[tuple[str, Path, Tree]]:
        """Owners, directories of the mount, and what they must hold."""
        for name in self.features:
            yield name, MOUNT / name, describe(self.root / name)
        for name, tree in self.in_snapshot.items():
            yield name, MOUNT / ".snaps" / SNAPSHOT / name, tree
        yield SHARED, MOUNT, describe(self.root, descends=False)

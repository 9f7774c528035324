"""What must hold after damage. The kinds of violation:

wrong, missing, error   a read differs from the model, finds no such name, or fails although a good copy is reachable
spread                  an object has changed or vanished on a brick that was not damaged
unrepaired              the copies differ after a scrub, and `status` does not say why
alarm                   damage is reported where there is none
stuck                   a server has exited, or a command has failed or hung
"""

import errno
import os
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Iterator, NamedTuple

from cluster import VOLUME
from damages import remove
from model import Model
from specimens import change, describe, differences
from targets import SHARED, objects, walk
from testbed import MOUNT, VICTIM, Testbed, Unmountable, directory, disk

USES = ["read", "list", "change", "heal", "scrub", "rebalance"]
AT_FIRST = "at first"
# From the start of a server to the end of its heal, roughly.
HEAL_SECONDS = 3
DEPTH_MAX = 5
FAR = f"{2:032x}"
Copy = dict[str, dict[str, object]]


class Violation(NamedTuple):
    owner: str
    kind: str
    detail: str


def is_wrong_data(kind: str, detail: str) -> bool:
    return kind == "wrong" and detail.startswith("data ")


def are_wrong_attributes(kind: str, detail: str) -> bool:
    """Of an object that can be read."""
    return kind == "wrong" and detail.startswith(("inode ", "attributes "))


def read_copy(brick: str) -> Copy:
    return {path: entry.replicated() for path, entry in objects(walk(directory(brick))).items()}


def held_for_good(brick: str) -> set[str]:
    return {path.name.split("-")[0] for path in (directory(brick) / ".brickraft/held/permanent").glob("*")}


def changed(before: Copy, after: Copy) -> Iterator[tuple[str, str]]:
    for path in sorted(before.keys() | after.keys()):
        if path not in before or path not in after:
            yield path, "is extra" if path in after else "is gone"
        elif parts := {part for part, _ in before[path].items() ^ after[path].items()}:
            yield path, f"differs in {', '.join(sorted(parts))}"


class Checks:
    def __init__(self, bed: Testbed, model: Model, damaged: set[str], is_decidable: bool, must_drain: bool = False) -> None:
        """Call this before the damage. Unless `is_decidable`, the `damaged` specimens may answer EIO."""
        self.bed, self.model, self.damaged, self.is_decidable = bed, model, damaged, is_decidable
        # Whether a heal without damage can prove its deletions, and so keeps nothing aside.
        self.must_drain = must_drain
        self.good = {brick: read_copy(brick) for brick in bed.bricks(0) if brick != bed.victim}
        # Specimens whose content is unknown, because a change has failed.
        self.unknown: set[str] = set()
        # What the first use has found where no copy may win, although no brick was away. It counts unless the scrub reports its specimen.
        self.pending: list[Violation] = []
        # Specimens whose damage a block checksum must catch.
        self.with_bad_data: set[str] = set()
        # Specimens that have lost a directory with the inodes below it.
        self.with_lost_tree: set[str] = set()
        # Specimens in which the damage has hit the only copy of a note, which was written while the other bricks were away.
        self.only_copies: set[str] = set()
        # A directory of the brick was renamed, and the names in it still count as hard links. Or a lost name does, until fsck.
        self.has_stray_links = False
        # The damage takes the identity of the only brick in sync.
        self.may_lose_group = False
        # Two copies without seals are in sync, so the choice of the good one must end all doubt about attributes.
        self.can_tie = False

    def allows_eio(self, owner: str) -> bool:
        # The listing of the root and all snapshots depend on the names in far/, which the specimens share.
        shares_names = bool(self.damaged) and self.model.features.get(owner, SHARED) in (SHARED, "snapshot")
        return not self.is_decidable and (shares_names or bool({owner, SHARED} & self.damaged))

    def allowed_errors(self, owner: str) -> list[int]:
        # EUCLEAN: the head of a striped file is short. ENOTCONN: the only brick in sync is offline, or else a request has hung.
        return [errno.EIO, errno.EUCLEAN, *([] if self.can_tie else [errno.ENOTCONN])] if self.allows_eio(owner) else []

    def read(self, when: str, skipped: frozenset[str] = frozenset(), reported: frozenset[str] = frozenset(), lists: bool = False) -> Iterator[Violation]:
        """Where no copy wins, the `reported` specimens may have the primary's names. Their data and attributes must not be wrong."""
        trees = [it for it in self.model.expected() if it[0] not in skipped | self.unknown]
        is_brick_away = not set(self.bed.copies) <= set(self.bed.servers)
        with self.bed.mounted(), ThreadPoolExecutor(8) as pool:
            results = [(owner, pool.submit(list, differences(top, tree, self.allowed_errors(owner), lists))) for owner, top, tree in trees]
            for owner, result in results:
                found = result.result()
                if self.has_stray_links or (when == AT_FIRST and {owner, SHARED} & self.damaged):
                    # A link count is right only once the file's other directories are repaired.
                    found = [it for it in found if not it[1].startswith("links ")]
                is_excused = self.allows_eio(owner) and owner in reported
                is_excused |= owner in self.only_copies and all("new.note" in it[1] for it in found) and bool(self.bed.alarms())
                # With one copy, a name may lead to another file.
                strict = [it for it in found if self.good and are_wrong_attributes(*it)]
                for kind, detail in (it for it in found if not is_excused or is_wrong_data(*it) or it in strict):
                    violation = Violation(owner, kind, f"{when}, {detail}")
                    must_fail = (kind, detail) in strict or (owner in self.with_bad_data and is_wrong_data(kind, detail))
                    if when == AT_FIRST and not is_brick_away and self.allows_eio(owner) and not must_fail:
                        self.pending.append(violation)
                    else:
                        yield violation

    def change(self) -> Iterator[Violation]:
        with self.bed.mounted():
            for name in self.model.features:
                try:
                    for path in [f"{name}/it", name]:
                        change(MOUNT / path, like := self.model.root / path)
                        change(like, like)
                except OSError as error:
                    self.unknown.add(name)
                    violation = Violation(name, "error", f"a change: {error.strerror}")
                    if self.allows_eio(name) and not self.good and error.errno in (errno.ENOENT, errno.ESTALE):
                        self.pending.append(violation)
                    elif error.errno not in self.allowed_errors(name):
                        yield violation

    def job(self, command: str, *words: str) -> Iterator[Violation]:
        done = self.bed.attempt("volume", command, VOLUME, *words, "--wait")
        if self.is_decidable and "was not scrubbed" in done.stderr:
            # A primary that meets damage may step down until it is healed.
            self.bed.settle()
            done = self.bed.attempt("volume", command, VOLUME, *words, "--wait")
        if done.returncode and self.bed.status()["verdict"]["state"] == "well" and not self.bed.alarms():
            yield Violation(SHARED, "stuck", f"{command} fails while status is WELL: {done.stderr}")

    def boot_absent(self) -> None:
        if away := set(self.bed.copies) - set(self.bed.servers):
            self.bed.boot(*away)
            self.bed.settle()

    def boot_absent_in_use(self) -> None:
        """Spreads the first use of the specimens over the heal. The checks follow later."""
        if away := set(self.bed.copies) - set(self.bed.servers):
            with self.bed.mounted():
                for server in away:
                    self.bed.spawn_server(server)
                for name in self.model.features:
                    describe(MOUNT / name)
                    time.sleep(HEAL_SECONDS / len(self.model.features))
            self.bed.settle()

    def use(self, use: str) -> Iterator[Violation]:
        if use == "change":
            yield from self.change()
        elif use == "heal" and self.good:
            self.boot_absent_in_use()
            yield from self.job("heal", "full")
        elif use == "scrub":
            yield from self.job("scrub")
        elif use == "rebalance":
            self.boot_absent()
            self.bed.volume("add-brick", *self.bed.bricks(self.bed.groups), "force")
            self.bed.groups += 1
            self.bed.settle()
            yield from self.job("rebalance", "start")
        yield from self.read(AT_FIRST, lists=use == "list")

    def reported(self) -> frozenset[str]:
        """The owners whose lasting damage `status` admits. A report about one specimen does not excuse another."""
        status = self.bed.status()
        if status["verdict"]["state"] == "well" or not self.damaged:
            return frozenset()
        if SHARED in self.damaged or not self.bed.is_in_sync():
            findings = {it["kind"] for it in status["verdict"]["findings"] if it["severity"] != "note"}
            print(f"  the repair is not checked, since status reports: {', '.join(sorted(findings))}", flush=True)
            return frozenset([SHARED, *self.model.labels.buckets.values()])
        text = str(status).replace("-", "")
        # The top of each specimen is named in far/, and the root has lost its name with it.
        if not self.good and FAR in text:
            return frozenset([SHARED, *self.damaged])
        if "more, which are named" in text and not self.is_decidable:
            return frozenset(self.damaged | ({SHARED} if not self.good else set()))
        named = {owner for gfid, (owner, _) in self.model.labels.known.items() if owner != SHARED and (gfid in text or owner in text)}
        # It names one held object, and the command that lists the others.
        held = {self.model.labels.of(gfid)[0] for brick in self.good for gfid in held_for_good(brick)} if "brick held" in text else set()
        return frozenset(named | held & self.with_lost_tree)

    def compare_copies(self, has_changed: bool, reported: frozenset[str]) -> Iterator[Violation]:
        victim = read_copy(self.bed.victim)
        for brick, before in self.good.items():
            for path, how in changed(before, after := read_copy(brick)):
                owner, label = self.model.labels.of(path)
                # A brick that was away catches up with the notes.
                is_note = path.endswith("/new.note" if how == "is extra" else "/old.note")
                # Where no copy wins, the heal holds the stale copy's attributes and passes the damaged seal on.
                is_held = self.allows_eio(owner) and owner in reported and how.startswith("differs") and "content" not in how
                # A file that is lost with its directory may have been deleted, so it is put aside.
                if how == "is gone" and {owner, SHARED} & self.with_lost_tree & reported and self.allows_eio(owner):
                    is_held |= any(before[path]["gfid"] in held_for_good(it) for it in self.good)
                if not (has_changed or is_note or is_held):
                    yield Violation(owner, "spread", f"{label} {how} on a good brick")
            for path, how in changed(after, victim):
                owner, label = self.model.labels.of(path)
                if owner not in reported:
                    yield Violation(owner, "unrepaired", f"{label} {how}")

    def choose_good_copy(self) -> Iterator[Violation]:
        # What is in doubt below a directory shows only afterwards.
        for _ in range(DEPTH_MAX):
            if "of the attributes or names: /" not in str(self.bed.status()):
                return
            done = self.bed.attempt("volume", "heal", VOLUME, "split-brain", "source-brick", next(iter(self.good)))
            if done.returncode:
                yield Violation(SHARED, "stuck", f"the choice of the good copy fails: {done.stderr}")
                return
            yield from self.read("after a choice", reported=self.reported())
        yield Violation(SHARED, "stuck", "attributes or names stay in doubt after each choice")

    def after_use(self, use: str) -> Iterator[Violation]:
        bed = self.bed
        self.boot_absent()
        yield from self.job("scrub")
        if "lost+found" in str(bed.status()):
            # As it advises. Until then the files there count as hard links.
            remove(*(disk(VICTIM) / "lost+found").iterdir())
        if self.is_decidable and SHARED not in self.damaged:
            bed.settle()
            if not bed.is_in_sync():
                yield Violation(SHARED, "unrepaired", "damage to single objects keeps a whole brick out of sync")
        if self.is_decidable:
            for line in (it for it in bed.alarms() if "no good copy" in it):
                gfid = next((gfid for gfid in self.model.labels.known if gfid in line), None)
                owner, label = self.model.labels.of(gfid) if gfid else (next((it for it in self.damaged if it in line), SHARED), "")
                yield Violation(owner, "unrepaired", f"{label} has a good copy, but: {line}")
        if not self.damaged:
            yield from (Violation(SHARED, "alarm", alarm) for alarm in bed.alarms())
            if self.must_drain:
                held = [directory(brick) / ".brickraft/held" for brick in bed.bricks(0)]
                bed.wait_for("held/ to drain", lambda: not any(entry.gfid for it in held for entry in walk(it).values()), 1)
        yield from self.compare_copies(use in ("change", "rebalance"), reported := self.reported())
        yield from (it for it in self.pending if it.owner not in reported)
        # Otherwise the copies are equal, and one of them speaks for all.
        if reported or not self.good:
            yield from self.read("after a scrub", reported=reported)
        if self.can_tie:
            yield from self.choose_good_copy()
            reported &= self.reported()
        if self.good and SHARED not in reported:
            others = [brick for group in range(bed.groups) for brick in bed.bricks(group) if not brick.startswith(f"{VICTIM}:")]
            bed.volume("remove-brick", "replica", 1, *others, "force", "--no-scrub")
            found = list(self.read("from the repaired brick alone", reported))
            # XFS shuts down when it first allocates from a damaged tree, which no scrub can foresee.
            yield from (it for it in found if it.kind != "error" or os.path.exists(directory(bed.victim)))

    def without_group(self) -> Iterator[Violation]:
        """The last brick in sync is offline. The others must keep what they have for `volume recover`."""
        self.boot_absent()
        if self.bed.status()["verdict"]["state"] == "well":
            yield Violation(SHARED, "unrepaired", "the last brick in sync has gone offline, and status is WELL")
        for brick, before in self.good.items():
            # A heal may have begun with the notes.
            found = [it for it in changed(before, read_copy(brick)) if not it[0].endswith(".note")]
            yield from (Violation(SHARED, "spread", f"{path} {how} on a good brick") for path, how in found)

    def run(self, use: str) -> Iterator[Violation]:
        self.bed.settle()
        if self.may_lose_group and self.bed.brick_states().get(self.bed.victim) != "primary" and not self.bed.is_in_sync():
            yield from self.without_group()
            return
        try:
            yield from self.use(use)
        except Unmountable:
            if not (self.allows_eio(SHARED) and self.reported()):
                raise
            if self.can_tie:
                yield from self.choose_good_copy()
            return
        yield from self.after_use(use)

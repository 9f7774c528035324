"""A round of damage to files: the brick's role, the moment, and the first use afterwards."""

import itertools
import re
import signal
import stat
import time
from collections import defaultdict
from contextlib import contextmanager
from pathlib import Path
from typing import Iterator, NamedTuple

from checks import USES, Checks, Violation
from damages import Target
from interruptions import INTERRUPT, interrupt_repairs
from model import Model
from specimens import FEATURES
from targets import SHARED, Listing, not_found, walk
from testbed import ADMIN, BLOCK_BYTES, PEER, SYNC_SECONDS, VICTIM, Testbed, directory, image

# "clean" and "dirty": while the brick runs, after and before a checkpoint.
MOMENTS = {
    "primary": ["clean", "dirty", "stopped", "power-cut", "takeover"],
    "secondary": ["clean", "dirty", "stopped", "power-cut", "takeover"],
    "survivor": ["dirty", "stopped", "power-cut", "mid-heal"],
    "returning": ["stopped", "power-cut", "mid-heal"],
}
LEVELS = [5, 4]
SEALED_LEVEL = 5
# Without a seal or a majority, nothing tells such a name from one that the other copy has lost.
FORGED_NAMES = [("entry", "flip"), ("entry", "revert"), ("names", "revert"), ("names-and-inode", "revert"), ("text", "swap")]
# The brick's identity, and the directories above it.
IDENTITY = [(SHARED, label) for label in ["brick", ".brickraft", "root"]]
# These take the specimens' notes with them.
REMOVALS = [(label, *damage) for label in ["far/top.ID", "far"] for damage in [("entry", "remove"), ("tree", "remove"), ("names", "zero")]]
REMOVALS += [("far", "entry", "flip")]


class Case(NamedTuple):
    feature: str
    label: str
    part: str
    damage: str

    @property
    def target(self) -> str:
        return f"{self.feature}:{self.label}:{self.part}"


class Scenario(NamedTuple):
    role: str
    moment: str
    use: str
    copies: int
    level: int

    @property
    def is_alone(self) -> bool:
        return self.copies == 1 or self.role == "survivor"

    @property
    def voters(self) -> int:
        """The bricks in sync after the damage. A secondary that takes over leads without the old primary."""
        return 1 if self.is_alone else self.copies - (self[:2] == ("secondary", "takeover"))

    def servers(self) -> list[str]:
        # The store keeps its majority while a survivor's two peers are away.
        third = PEER if self.role == "survivor" else ADMIN
        return ([PEER, VICTIM, third] if self.role == "secondary" else [VICTIM, PEER, third])[: self.copies]

    def admits(self, case: Case) -> bool:
        if case.part == "kind" and self.moment not in ("stopped", "power-cut"):
            # Only fsck leaves that.
            return False
        if case.damage == "unreadable":
            # The image is changed while it is unmounted.
            return self.moment in ("stopped", "power-cut")
        if self.is_alone and self.moment in ("stopped", "power-cut") and case.part.endswith("inode") and case.damage == "revert":
            # After a restart, only another copy can show that a valid inode is an older one.
            return self.copies > 1 and self.use in ("heal", "rebalance") and self.level >= SEALED_LEVEL
        if self.level < SEALED_LEVEL and self.voters < 3 and case[2:] in FORGED_NAMES:
            return False
        # Without seals or a second copy, only data can be verified.
        return case.part == "data" or case.damage == "none" or self.level >= SEALED_LEVEL or self.voters > 1


SCENARIOS = [
    Scenario(role, moment, use, copies, level)
    for role, moments in MOMENTS.items()
    for moment, use, copies, level in itertools.product(moments, USES, [2, 3, 1], LEVELS)
    if copies > 1 or (role == "primary" and moment != "takeover" and use != "heal")
]
# Without seals, nothing marks a copy as half-written.
INTERRUPTIONS = [Scenario(role, "stopped", INTERRUPT, copies, SEALED_LEVEL) for role in MOMENTS for copies in [2, 3]]


def control(feature: str) -> str:
    """The name of a specimen that is never damaged."""
    return f"intact_{feature}"


def owner_of(number: int, case: Case) -> str:
    return SHARED if case.feature == SHARED else f"case{number:04}"


class Round:
    def __init__(self, program: str, work: Path, scenario: Scenario, features: dict[str, str]) -> None:
        self.scenario, self.bed, self.model = scenario, Testbed(program, work, scenario.servers()), Model(work / "model", features)
        self.unreadable: list[int] = []
        self.bed.create("ext4", scenario.level)
        # This leaves its attribute on the brick.
        self.bed.volume("scrub", "--wait", check=scenario.copies > 1)
        for _ in self.model.fill(self.bed):
            self.earlier = self.model.labels.assign(self.walk())

    def walk(self) -> Listing:
        return walk(directory(self.bed.victim))

    def targets(self) -> dict[tuple[str, str], Target]:
        entries, links, deleted = self.model.labels.assign(listing := self.walk()), defaultdict(list), defaultdict(list)
        for entry in listing.values():
            links[entry.inode.st_ino].append(entry.path)
        for entry in self.earlier.values():
            if entry.gfid and stat.S_ISREG(entry.inode.st_mode) and not entry.path.exists():
                deleted[entry.path.parent].append(entry)
        found, gone = {}, {it.gfid: it.path for it in self.earlier.values() if it.gfid and it.is_directory and not it.path.exists()}
        for (owner, label), entry in entries.items():
            earlier, other = self.earlier.get((owner, label)), entries.get((control(self.model.features.get(owner, SHARED)), label))
            found[owner, label] = Target(entry, links[entry.inode.st_ino], earlier, deleted[entry.path], gone.get(entry.gfid), other, self.unreadable.append, links)
        return found

    def take_role(self) -> None:
        bed, (role, moment, *_) = self.bed, self.scenario
        if role in ("survivor", "returning"):
            # The snapshot saves both names while there are several copies.
            for note in ["new", "old"]:
                self.model.replace_notes(bed, note)
        # Damage that undoes what a brick has not synced, or hits an open region of the only copy, looks like a power cut.
        if self.scenario.is_alone:
            bed.volume("set", "features.expiry-time", 1)
            time.sleep(5)
        elif moment == "power-cut":
            time.sleep(2 * SYNC_SECONDS)
        if role == "returning" and moment == "power-cut":
            bed.cut_power(VICTIM)
        elif role in ("survivor", "returning"):
            bed.end(signal.SIGTERM, PEER if role == "survivor" else VICTIM)
        bed.wait_until_in_sync()
        assert (bed.brick_states().get(bed.victim) == "primary") == (role in ("primary", "survivor")), f"the brick is not the {role}"
        # Without seals, a brick that leads after a crash must take damage in a dirty bucket for a change.
        may_lead = (role, moment) in [("primary", "power-cut"), ("secondary", "power-cut"), ("secondary", "takeover")]
        if moment == "clean" or (may_lead and self.scenario.level < SEALED_LEVEL and self.scenario.copies > 1):
            bed.wait_for_checkpoint()
        elif role in ("survivor", "returning") or moment in ("power-cut", "takeover"):
            self.model.replace_notes(bed, "new")

    @contextmanager
    def moment(self) -> Iterator[None]:
        bed, (role, moment, *_) = self.bed, self.scenario
        if moment == "mid-heal":
            bed.spawn_server(returning := PEER if role == "survivor" else VICTIM)
            brick = directory(bed.bricks(0)[bed.copies.index(returning)])
            bed.wait_for("the heal to begin", lambda: any(brick.glob(".brickraft/far/*/new.note")), 0.005)
            bed.send(signal.SIGSTOP, *bed.servers)
            yield
            bed.send(signal.SIGCONT, *bed.servers)
        elif role == "returning":
            yield
            if self.scenario.use != INTERRUPT:
                bed.boot(VICTIM)
        elif moment == "stopped":
            bed.volume("stop")
            bed.detach(VICTIM)
            bed.attach(VICTIM)
            yield
            bed.start_volume()
        elif moment == "power-cut":
            bed.cut_power(*(running := list(bed.servers)))
            yield
            bed.boot(*running)
        else:
            yield
            if moment == "takeover":
                bed.end(signal.SIGKILL, bed.copies[0])
                bed.settle()
                if self.scenario.use != "heal":
                    bed.boot(bed.copies[0])

    def break_inode_checksums(self) -> None:
        self.bed.detach(VICTIM)
        for number in self.unreadable:
            place = self.bed.run("debugfs", "-R", f"imap <{number}>", image(VICTIM))
            block, offset = re.findall(r"block (\d+), offset (\w+)", place)[0]
            with open(image(VICTIM), "r+b") as file:
                # This overwrites the access time.
                file.seek(int(block) * BLOCK_BYTES + int(offset, 16) + 8)
                file.write(b"\1\2\3\4")
        self.bed.attach(VICTIM)


def survey(program: str, work: Path, level: int) -> Iterator[Case | Violation]:
    """Yields the cases that a brick of this level offers."""
    features = {name: feature for feature in FEATURES for name in [feature, control(feature)]}
    run = Round(program, work, Scenario("primary", "dirty", "read", 2, level), features)
    for (owner, label), target in sorted(run.targets().items()):
        # The specimens' own directories are all alike.
        if owner in (*FEATURES, SHARED) and (owner == "directory" or not re.fullmatch(r"far/top\.ID|index/.*/top\.dir", label)):
            yield from (Case(owner, label, *action) for action in target.actions())
    yield from (Case(feature, "it", "entry", "none") for feature in FEATURES)
    for name in not_found(run.walk()):
        if name != "trusted.brickraft.ck" or level < SEALED_LEVEL:
            yield Violation(SHARED, "uncovered", f"FORMAT.md has {name}, which the workload does not create")


def damage_files(program: str, work: Path, scenario: Scenario, cases: list[Case]) -> Iterator[Case | Violation]:
    """Also yields the cases that were applied: some targets do not exist at every moment."""
    owners = {case: owner_of(number, case) for number, case in enumerate(cases)}
    features = {owner: case.feature for case, owner in owners.items() if owner != SHARED}
    intact = FEATURES if SHARED in owners.values() else [case.feature for case in cases if case.damage == "swap"]
    run = Round(program, work, scenario, features | {control(feature): feature for feature in intact})
    run.take_role()
    # Two copies without seals can tie.
    is_decidable = not scenario.is_alone and (scenario.level >= SEALED_LEVEL or scenario.copies > 2)
    damaged = {owner for case, owner in owners.items() if case.damage != "none"}
    if any(case.damage == "unreadable" for case in cases):
        # It may take fsck to bring the brick back.
        damaged.add(SHARED)
    checks = Checks(run.bed, run.model, damaged, is_decidable, must_drain=scenario.level >= SEALED_LEVEL)
    checks.with_bad_data = {owner for case, owner in owners.items() if case.part in ("data", "size")}
    checks.with_lost_tree = {owner for case, owner in owners.items() if case.part == "tree"}
    checks.has_stray_links = any(case.feature == SHARED and case[2:] == ("entry", "flip") for case in cases)
    checks.can_tie = scenario.level < SEALED_LEVEL and scenario.copies == scenario.voters == 2
    checks.may_lose_group = scenario.voters == 1 and any(case[:2] in IDENTITY for case in cases)
    with run.moment():
        targets = run.targets()
        for case, owner in owners.items():
            if case.damage == "none":
                yield case
            elif (target := targets.get((owner, case.label))) and (case.part, case.damage) in target.actions():
                target.apply(case.part, case.damage)
                if scenario.role == "survivor" and case[1:] in REMOVALS:
                    checks.only_copies |= set(run.model.features) if owner == SHARED else {owner}
                yield case
        if run.unreadable:
            run.break_inode_checksums()
    if scenario.use == INTERRUPT:
        run.bed.settle()
        tops = [top for owner, top, _ in run.model.expected() if owner in damaged]
        print(f"  {interrupt_repairs(run.bed, tops, repr((cases, work)))} crashes", flush=True)
    yield from checks.run(scenario.use)

"""Chooses the cases of each round."""

import itertools
import random
from fnmatch import fnmatchcase
from typing import Callable, Hashable, Iterable, Iterator, TypeVar

from damages import DAMAGES
from scenarios import LEVELS, Case, Scenario
from targets import SHARED

T = TypeVar("T")
Plan = Iterator[tuple[Scenario, list[Case]]]
CASES_MAX = 150
# Without damage there must be no alarm. An unreadable inode may take the brick offline, which would hide other damage.
APART = {"none", "unreadable"}
SAMPLE = [
    Scenario("primary", "power-cut", "read", 3, LEVELS[0]),
    Scenario("secondary", "dirty", "list", 3, LEVELS[0]),
]
# A heal must not spread these to the good copies. They are in each scenario of the sample.
REGRESSIONS = [
    Case("large", "it", "inode", "remove"),
    Case("large", "it", "inode", "revert"),
    Case("striped", "it", "trusted.brickraft-stripes", "remove"),
    Case("large", "it", "data", "flip"),
    Case("small", "it", "trusted.brickraft.gfid", "revert"),
    Case("directory", "it", "inode", "swap"),
    Case("directory", "it", "trusted.brickraft.gfid", "zero"),
    Case("moved", "it/second", "entry", "revert"),
    Case("directory", "it", "names-and-inode", "revert"),
]
# A listing must not show these. The primary notices them alone while it runs, and with a second brick after a restart.
LISTED = [Case(feature, "it", *damage) for feature in ["small", "large"] for damage in [("inode", "revert"), ("data", "truncate"), ("size", "flip")]]
# A snapshot must not take a lost version for an unchanged object.
LISTED += [Case("snapshot", "far/ID.ID/1/it", "entry", "remove"), Case("directory", "it/empty", "size", "flip")]
LISTINGS = [Scenario("primary", moment, "list", 2, LEVELS[0]) for moment in ["dirty", "stopped"]]
REWRITTEN = [("inode", "remove"), ("tree", "remove"), ("entry", "remove"), ("inode", "revert"), ("inode", "zero"), ("names-and-inode", "revert"), ("data", "truncate")]
INTERRUPTED_MAX = 12
# Faults that need their scenario, which `pairs` may not choose for them. These are shell patterns.
REPLAYS = {
    ("primary", "dirty", "list", 1, 5): ["pointer it text swap", "snapshot far/ID.ID entry remove", "directory far/top.ID entry remove"],
    ("primary", "clean", "change", 1, 5): ["snapshot far/ID.ID entry remove", "[!b]* * trusted.brickraft.gfid zero"],
    ("primary", "dirty", "change", 1, 5): ["brick index names zero", "brick index/XX entry remove"],
    ("primary", "power-cut", "change", 1, 5): ["brick index names zero"],
    ("secondary", "takeover", "rebalance", 2, 5): ["[dm]* it* entry [fr]*"],
    ("primary", "stopped", "change", 1, 5): ["snapshot index/XX/XX/ID.dir text flip", "snapshot far/ID.ID entry flip"],
    ("primary", "clean", "rebalance", 2, 5): ["* index/XX/XX/*.dir entry remove"],
    ("secondary", "takeover", "heal", 2, 5): ["[!b]* * inode [zs]*"],
    ("primary", "power-cut", "list", 3, 5): ["large sums/XX/it inode unreadable"],
    ("primary", "dirty", "read", 2, 5): ["snapshot far/ID.ID/1/top.names entry remove"],
    ("primary", "dirty", "change", 3, 5): ["brick index/XX entry flip"],
    ("primary", "stopped", "read", 2, 5): ["brick index* kind swap", "brick far names zero", "brick sums/XX inode unreadable"],
    ("primary", "power-cut", "read", 2, 5): ["brick far entry flip", "brick far/snapshots trusted.brickraft.gfid remove"],
    ("secondary", "clean", "change", 2, 5): ["directory it*"],
    # Alone, because other damage can take the brick out of sync before a new file inherits from this directory.
    ("secondary", "dirty", "change", 2, 5): ["directory it inode zero"],
    ("secondary", "takeover", "list", 2, 5): ["snapshot far/ID.ID entry flip"],
    ("secondary", "takeover", "scrub", 2, 5): ["brick index entry remove", "brick far entry remove"],
    ("survivor", "dirty", "read", 2, 5): ["brick index entry remove", "brick index names zero"],
    ("survivor", "mid-heal", "read", 2, 5): ["brick index entry *", "brick .brickraft entry remove"],
    ("secondary", "clean", "list", 3, 5): ["brick far entry remove"],
    ("survivor", "stopped", "list", 2, 5): ["large it size flip", "striped it data truncate"],
    ("survivor", "mid-heal", "list", 2, 5): ["directory it names revert"],
    ("survivor", "mid-heal", "scrub", 2, 5): ["directory far/top.ID entry remove", "striped far/ID.it inode remove"],
    ("survivor", "stopped", "heal", 2, 5): ["directory it inode zero", "* * tree remove"],
    ("survivor", "stopped", "rebalance", 2, 5): ["brick far/snapshots/1 inode unreadable"],
    ("survivor", "power-cut", "heal", 2, 5): ["directory it *inode revert"],
    ("survivor", "power-cut", "list", 2, 5): ["[!b]* * tree remove"],
    ("survivor", "dirty", "heal", 2, 5): ["[!b]* * tree remove"],
    ("returning", "stopped", "scrub", 2, 5): ["* index/XX/XX/* entry flip"],
    ("returning", "mid-heal", "read", 2, 5): ["[!b]* * *inode revert"],
    ("returning", "power-cut", "heal", 2, 5): ["small it inode unreadable", "brick .brickraft inode unreadable"],
    ("returning", "power-cut", "read", 3, 5): ["brick root trusted.brickraft.gfid zero"],
    ("survivor", "dirty", "scrub", 3, 5): ["directory it inode revert"],
    ("survivor", "stopped", "heal", 2, 4): ["brick history data *", "brick history entry remove"],
    ("primary", "dirty", "read", 3, 4): ["striped * *", "snapshot far/* entry *", "snapshot far/* text *", "small it *"],
    ("primary", "dirty", "list", 2, 4): ["pointer it *", "directory it/empty entry remove"],
    ("primary", "dirty", "list", 3, 4): ["pointer it *", "directory it* *"],
    ("primary", "power-cut", "scrub", 2, 4): ["brick far/snapshots names zero"],
    ("primary", "stopped", "rebalance", 3, 4): ["brick index entry flip"],
    ("primary", "power-cut", "heal", 3, 4): ["brick far/snapshots trusted.brickraft.gfid truncate"],
    ("primary", "stopped", "read", 2, 4): ["pointer it text flip", "brick far/snapshots/1 text flip"],
    ("primary", "stopped", "scrub", 2, 4): ["striped it inode swap"],
    ("primary", "stopped", "read", 3, 4): ["pointer it text flip", "brick far/snapshots/1 text flip"],
    ("primary", "stopped", "rebalance", 1, 4): ["brick orphans inode unreadable", "brick far/snapshots inode unreadable"],
    ("primary", "dirty", "change", 2, 4): ["small it trusted.brickraft.gfid swap", "directory it trusted.brickraft.gfid flip", "large it inode swap"],
    ("primary", "stopped", "heal", 2, 4): ["brick far/snapshots/1 trusted.brickraft.gfid flip", "brick far/snapshots/1 inode zero"],
    ("secondary", "takeover", "heal", 3, 4): ["brick far/snapshots names zero"],
    ("primary", "power-cut", "scrub", 3, 4): ["brick root owner flip"],
}


def cover(items: list[T], traits: Callable[[T], Iterable[Hashable]]) -> list[T]:
    """Few items that have all traits between them."""
    pending, chosen = [(item, set(traits(item))) for item in random.sample(items, len(items))], []
    while pending:
        item, covered = max(pending, key=lambda it: len(it[1]))
        chosen.append(item)
        pending = [(other, rest - covered) for other, rest in pending if rest - covered]
    return chosen


def batches(scenario: Scenario, cases: list[Case]) -> Plan:
    """What all specimens share gets a round for each case."""
    cases = random.sample(cases := list(filter(scenario.admits, cases)), len(cases))
    for damages in [{"none"}, set(DAMAGES) - APART, {"unreadable"}]:
        own = [case for case in cases if case.feature != SHARED and case.damage in damages]
        yield from ((scenario, own[start : start + CASES_MAX]) for start in range(0, len(own), CASES_MAX))
    yield from ((scenario, [case]) for case in cases if case.feature == SHARED)


def full(scenarios: list[Scenario], cases: list[Case]) -> Plan:
    for scenario in scenarios:
        yield from batches(scenario, cases)


def pairs(scenarios: list[Scenario], cases: list[Case]) -> Plan:
    """Each case of a specimen meets each pair of values of a scenario. A case that needs its own round meets one scenario.

    The newest level has the pairs without the level, so an older one only has to meet each other value.
    """
    chosen = cover(scenarios, lambda it: itertools.combinations(enumerate(it), 2 if it.level == LEVELS[0] else 1))
    yield from full(chosen, [it for it in cases if it.feature != SHARED])
    for case in cases:
        if case.feature == SHARED and (possible := [it for it in scenarios if it.admits(case)]):
            yield random.choice(possible), [case]


def sample(scenarios: list[Scenario], cases: list[Case]) -> Plan:
    """Each entry of each specimen, and each damage to each part, once. Then all of the brick's own files but its identity, together."""
    own = [case for case in cases if case.feature != SHARED and case.damage not in APART]
    chosen = cover([case for case in own if case not in REGRESSIONS], lambda case: [case[:2], case[2:]])
    for number, scenario in enumerate(scenarios):
        yield from batches(scenario, chosen[number :: len(scenarios)] + [case for case in own if case in REGRESSIONS])
    files = cover([case for case in cases if case.feature == SHARED and case.part == "data" and case.label != "brick"], lambda it: [it.label])
    files += [case for case in cases if case == Case("small", "it", "inode", "unreadable")]
    if files := list(filter(scenarios[0].admits, files)):
        yield scenarios[0], files
    for scenario in LISTINGS if scenarios == SAMPLE else []:
        yield from batches(scenario, [case for case in own if case in LISTED])


def replays(scenarios: list[Scenario], cases: list[Case]) -> Plan:
    for scenario in scenarios:
        wanted = REPLAYS.get(scenario, [])
        yield from batches(scenario, [case for case in cases if any(fnmatchcase(" ".join(case), it) for it in wanted)])


def interruptions(scenarios: list[Scenario], cases: list[Case]) -> Plan:
    """Damage whose repair takes many steps. A round has few cases, so that most repairs are hit."""
    cases = [case for case in cases if case.feature != SHARED and case[2:] in REWRITTEN and not case.label.startswith(("index", "sums"))]
    for scenario in scenarios:
        chosen = random.sample(admitted := list(filter(scenario.admits, cases)), len(admitted))
        yield from ((scenario, chosen[start : start + INTERRUPTED_MAX]) for start in range(0, len(chosen), INTERRUPTED_MAX))


PLANS = {plan.__name__: plan for plan in [sample, replays, pairs, interruptions, full]}

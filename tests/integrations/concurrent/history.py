"""What the processes of one workload saw, and the checks of it. All times are from one monotonic clock."""

import bisect
import math
from collections import Counter, defaultdict
from itertools import pairwise
from typing import Any, Iterable, Iterator, NamedTuple

# The kind of each violation, and its details.
Violations = Iterator[tuple[str, str]]


class Event(NamedTuple):
    kind: str
    key: Any
    value: Any
    began: float
    ended: float
    host: str
    rank: int
    # A call that failed may have taken effect, or not.
    failed: bool = False

    def __str__(self) -> str:
        return f"[{self.host}/{self.rank} {self.kind} {self.key}={self.value!s:.200} at {self.began:.4f}..{self.ended:.4f}]"


class Outage(NamedTuple):
    """A host was away for longer than its session. It ends when the host's processes have synced and reopened their files."""

    host: str
    began: float
    ended: float


NO_OUTAGE = Outage("", 0, 0)


class History:
    def __init__(self, events: Iterable[Event], outage: Outage = NO_OUTAGE) -> None:
        self.events, self.outage = sorted(events, key=lambda event: event.began), outage
        self.synced_until = {sync.rank: sync.began for sync in self.of("sync") if not sync.failed and sync.ended < outage.began}
        self.has_reported_loss = any(map(self.is_in_outage, self.of("error")))

    def of(self, *kinds: str) -> list[Event]:
        return [event for event in self.events if event.kind in kinds]

    def by_key(self, *kinds: str) -> dict[Any, list[Event]]:
        groups = defaultdict(list)
        for event in self.of(*kinds):
            groups[event.key].append(event)
        return groups

    def is_in_outage(self, event: Event) -> bool:
        return event.host == self.outage.host and event.ended > self.outage.began and event.began < self.outage.ended

    def may_be_late(self, put: Event) -> bool:
        """Whether a write may be invisible until the outage has ended."""
        return put.failed or put.host == self.outage.host and self.synced_until.get(put.rank, -math.inf) < put.began < self.outage.ended

    def may_be_lost(self, put: Event) -> bool:
        return put.failed or self.has_reported_loss and self.may_be_late(put)


def errors(history: History) -> Violations:
    """Only a host that has lost its session may get errors: EIO, or that a file which it had open is gone."""
    for error in history.of("error"):
        is_gone = error.key in ("ENOENT", "ESTALE") and "read_all" in str(error.value)
        if not (error.key == "EIO" or is_gone) or not history.is_in_outage(error):
            yield error.key, str(error)


def counters(history: History) -> Violations:
    """An `increment` lasts while its lock is held, and has the value that it stored. It has failed unless its unlock succeeded."""
    increments, totals = history.by_key("increment"), history.by_key("total")
    for key in increments.keys() | totals.keys():
        possible = {event.value for event in increments[key] if event.failed}
        done = [Event("start", key, 0, -math.inf, -math.inf, "", 0), *(event for event in increments[key] if not event.failed)]
        for first, second in [*pairwise(done), *((done[-1], total) for total in totals[key])]:
            found = second.value - (second.kind == "increment")
            if second.began < first.ended and not history.is_in_outage(first):
                yield "two holders", f"{first} and {second}"
            elif found < first.value:
                yield "lost update", f"{first}, then {second}"
            elif not all(value in possible for value in range(first.value + 1, found + 1)):
                yield "never written", f"{first}, then {second}"


def registers(history: History) -> Violations:
    """One process `put`s growing values in a key. A `get` returns no less than the last completed one, and nothing from the future."""
    puts = history.by_key("put")
    for key, gets in history.by_key("get").items():
        written_at = {0: -math.inf} | {put.value: put.began for put in puts[key]}
        # The writes that must be visible before, during and after the outage.
        excuses = [lambda put: put.failed, history.may_be_late, history.may_be_lost]
        before, during, after = ([put for put in puts[key] if not is_excused(put)] for is_excused in excuses)
        for get in gets:
            visible = before if get.ended < history.outage.began else during if get.began < history.outage.ended else after
            count = bisect.bisect_left(visible, get.began, key=lambda put: put.ended)
            if written_at.get(get.value, math.inf) > get.ended:
                yield "never written", str(get)
            elif count and get.value < visible[count - 1].value:
                yield "stale read", f"{visible[count - 1]}, then {get}"


def appends(history: History) -> Violations:
    """The final `log` of a writer has each of its `put`s once, in order."""
    puts = history.by_key("put")
    for log in history.of("log"):
        if log.value != sorted(found := set(log.value)):
            yield "repeated or reordered", str(log)
        if found - {put.value for put in puts[log.key]}:
            yield "never written", str(log)
        for put in puts[log.key]:
            if put.value not in found and not history.may_be_lost(put):
                yield "lost append", f"{put} is missing on {log.host}"


def claims(history: History) -> Violations:
    """Of the `claim`s of a key, one has the value True. A final list of `names` has the keys that were won."""
    lists = [(names.host, set(names.value)) for names in history.of("names")]
    for key, attempts in history.by_key("claim").items():
        winners = [claim for claim in attempts if claim.value]
        if len(winners) > 1:
            yield "two winners", f"{winners[0]} and {winners[1]}"
        taken_at = min((claim.began for claim in attempts if claim.value or claim.failed), default=math.inf)
        yield from (("refused without a winner", str(claim)) for claim in attempts if claim.ended < taken_at)
        yield from (("lost claim", f"{winners[0]} is missing on {host}") for host, names in lists if winners and key not in names)


def deliveries(history: History) -> Violations:
    """A final list of `jobs` has each job that a `deliver` has named, once."""
    for jobs in history.of("jobs"):
        counts = Counter(jobs.value)
        for job in history.of("deliver"):
            if counts[job.key] > 1 or not (counts[job.key] or job.failed):
                yield "lost or repeated job", f"{job} exists {counts[job.key]} times on {jobs.host}"


def agreement(history: History) -> Violations:
    """At the end all hosts see the same, also of what a failed call has left."""
    for kind in ["total", "log", "names", "jobs", "digest"]:
        for views in history.by_key(kind).values():
            yield from (("hosts differ", f"{one} and {other}") for one, other in pairwise(views) if one.value != other.value)


def violations(history: History) -> Violations:
    for check in [errors, counters, registers, appends, claims, deliveries, agreement]:
        yield from check(history)

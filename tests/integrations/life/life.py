"""The two sites of a round, and what all steps do with them."""

import subprocess
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Callable

import advice
import judge
import users
from model import TENANTS, State
from sites import Site, join
from specimens import describe

SNAPSHOTS_MAX = 4


class Skip(Exception):
    """The step does not fit the sites as they are now. It has changed nothing."""


@dataclass
class Step:
    run: Callable[["Life"], None]
    # It fails if it ends without having run one of these.
    commands: tuple[str, ...]


STEPS: dict[str, Step] = {}


def step(*commands: str) -> Callable[[Callable[["Life"], None]], Callable[["Life"], None]]:
    """Registers a step, with the commands that it always runs."""

    def register(run: Callable[["Life"], None]) -> Callable[["Life"], None]:
        STEPS[run.__name__] = Step(run, commands)
        return run

    return register


class Life:
    """Between steps both sites are well, and their session is stopped: the target has the files of the last `sync`."""

    def __init__(self, program: str, work: Path) -> None:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "none", "/run"], check=True)
        self.source, self.target = Site(program, work, "east", 10), Site(program, work, "west", 110)
        self.rng = Random()
        join(self.source, self.target)

    def begin(self) -> None:
        for site, servers in [(self.source, 3), (self.target, self.rng.choice([1, 3]))]:
            copies = self.rng.choice([1, 2, 2, 2, 3] if servers > 1 else [1, 1, 2])
            groups, level = self.rng.choice([1, 2]), self.rng.choice([4, 5, 5])
            print(f"  {site.name}: {servers} servers, {groups} groups, {copies} copies, format level {level}")
            site.create(servers, groups, copies, level)
        self.settle()
        self.connect()
        for site in self.sites():
            site.mount(site.point)
        for tenant in TENANTS:
            for root in [self.source.point, self.source.model.files]:
                (root / tenant).mkdir()
        self.work(30)
        self.sync()

    def sites(self) -> list[Site]:
        return [self.source, self.target]

    def other(self, site: Site) -> Site:
        return self.target if site is self.source else self.source

    def pick(self, fits: Callable[[Site], object] = lambda _: True) -> Site:
        """A site for the step."""
        if not (sites := [site for site in [self.source, *self.sites()] if fits(site)]):
            raise Skip
        print(f"      at {(site := self.rng.choice(sites)).name}, the {'source' if site is self.source else 'target'}")
        return site

    def chance(self, probability: float = 0.5) -> bool:
        return self.rng.random() < probability

    def work(self, count: int = 8) -> None:
        users.work(self.rng, self.source.point, self.source.model.files, count, self.source.work / "commands.txt")

    def write(self, name: str, data: bytes) -> None:
        """Writes a file in the source's root, where the users' work leaves it alone, and goes on with that work."""
        for root in [self.source.point, self.source.model.files]:
            users.write(root / name, data)
        self.work()

    def remove(self, name: str) -> None:
        """The reverse, also for a directory."""
        for root in [self.source.point, self.source.model.files]:
            self.source.run("rm", "-r", root / name)
        self.work()

    def change(self, site: Site) -> None:
        """Changes that site's files and snapshots, also while one of its copies is away."""
        self.work()
        if site is self.target or self.chance(0.3):
            self.sync(after_fault=True)
        if site.model.snapshots and self.chance(0.3):
            self.delete_snapshot(site, self.rng.choice(list(site.model.snapshots)))
        if self.chance(0.3):
            self.take_snapshot(site)
        self.work(4)

    def sync(self, *words: str, after_fault: bool = False) -> None:
        """`words` are another command that ends with a complete round."""
        (self.source.insist if after_fault else self.source.do)("volume", "geo-replication", self.source.name, *words or ["sync"])
        self.received()
        if not after_fault:
            judge.compare("the target's mount, just after a round,", self.target.point, describe(self.target.model.files))

    def start_rounds(self) -> None:
        self.source.geo("config", "interval", "1s")
        self.source.geo("start")

    def received(self) -> None:
        """The target should now have all that the source has."""
        self.adopt(self.target, "before-repair-", self.target.model.state())
        self.target.model.become(self.source.model.state())
        self.target.model.quotas = dict(self.source.model.quotas)

    def adopt(self, site: Site, prefix: str, state: State) -> list[str]:
        """Adds the snapshots to the model that the product has taken under a name with this prefix. They must show `state`."""
        names = [name for name in judge.snapshot_names(site) if name.startswith(prefix) and name not in site.model.snapshots]
        site.model.snapshots |= dict.fromkeys(names, state)
        return names

    def connect(self, site: Site | None = None) -> None:
        """Creates the session, or gives one side of it a new address and credential of the other."""
        other = self.other(site := site or self.source)
        other.do("credential", "create", name := other.unique("site"), "--receive", other.name)
        site.geo(f"{other.pool[0]}::{other.name}", "create", "credential", f"{name}.credential", "force")

    def take_snapshot(self, site: Site, scope: str | None = None) -> str:
        """Of the volume or of a tenant."""
        if scope is None:
            scope = self.rng.choice(["", "", *TENANTS]) if site is self.source else ""
        site.snapshot("create", name := site.unique("snap"), f"{site.name}/{scope}".rstrip("/"), "no-timestamp")
        site.model.snapshots[name] = site.model.state(scope)
        print(f"      snapshot {name} of /{scope}")
        return name

    def delete_snapshot(self, site: Site, name: str) -> None:
        site.snapshot("delete", name, "volume", site.name)
        del site.model.snapshots[name]

    def some_snapshot(self) -> tuple[str, State]:
        """One of the source, with changes after it."""
        if not self.source.model.snapshots:
            self.take_snapshot(self.source)
        self.work()
        return self.rng.choice(list(self.source.model.snapshots.items()))

    def everyday(self) -> None:
        """What happens before each step."""
        self.work()
        for site in self.sites():
            if self.chance(0.4 if site is self.source else 0.15):
                self.take_snapshot(site)
            while len(site.model.snapshots) > SNAPSHOTS_MAX:
                self.delete_snapshot(site, self.rng.choice(list(site.model.snapshots)))
            if self.chance(0.15) or not site.backups:
                site.back_up_store()
        if self.chance(0.3):
            self.sync()
        self.work(4)

    def maybe_crash(self, site: Site) -> None:
        """For the moment after a job has started."""
        if self.chance():
            site.end(victim := self.rng.choice(site.pool))
            print(f"      crash of {victim}")
            site.boot(victim)

    def settle(self) -> None:
        for site in self.sites():
            advice.follow(site)

    def check(self) -> None:
        self.settle()
        for site in self.sites():
            judge.check_site(site)

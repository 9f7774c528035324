"""Steps with geo-replication: rounds, their interruption, and changes of direction."""

import json
import os
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import advice
import judge
from cluster import Failure
from judge import compare, eventually, require
from life import Life, step
from model import copy
from sites import LINK, Site, cut
from specimens import describe


def commands(*verbs: str) -> list[str]:
    return [f"volume geo-replication {verb}" for verb in verbs]


def session(site: Site) -> dict[str, Any] | None:
    return next(iter(site.ask("volume", "geo-replication", "status")), None)


def is_about_session(finding: dict[str, Any]) -> bool:
    return "geo-replication" in json.dumps(finding)


def is_well_but_for_session(verdict: dict[str, Any]) -> bool:
    return all(finding["severity"] == "note" or is_about_session(finding) for finding in verdict["findings"])


def stop(life: Life) -> None:
    """Stops the session, whatever its state, and sends all."""
    life.source.volume("geo-replication", "stop", check=False)
    life.sync(after_fault=True)


def create_session(life: Life) -> None:
    """Ends what is left of the old one."""
    for site in life.sites():
        if session(site):
            site.geo("delete", "force")
    life.target.geo("accept")
    life.connect()


def reconnect(life: Life) -> None:
    """After one side has got another store. Its credentials are new, and its session may be gone or outdated."""
    found = [session(site) for site in life.sites()]
    if [it and it["role"] for it in found] == ["source", "target"]:
        try:
            for site in life.sites():
                life.connect(site)
        except Failure as failure:
            if "is not the volume with which the session was created" not in str(failure):
                raise
            print("      a new session, since the other volume was created again after the backup")
            create_session(life)
    else:
        print(f"      a new session, after {[it and it['role'] for it in found]}")
        create_session(life)
    stop(life)


@step(*commands("start", "pause", "resume", "stop", "config", "status"))
def timed_rounds(life: Life) -> None:
    source, target = life.sites()
    source.geo("config", "repair-interval", life.rng.choice(["off", "2s"]))
    life.start_rounds()
    life.work()
    source.geo("pause")
    life.work()
    source.geo("resume")
    life.maybe_crash(life.pick())
    life.work()
    expected = describe(source.model.files)
    eventually(source.patience, lambda: compare("the target of a started session", target.point, expected))
    advice.follow(source)
    source.geo("stop")
    source.geo("config", "repair-interval", "off")
    target.geo("status", "detail")
    life.sync()


@step(*commands("sync", "verify", "repair"))
def compare_sites(life: Life) -> None:
    life.sync("repair")
    life.work()
    life.sync("sync", "force")
    life.source.geo("verify")
    judge.check_read_only(life.target)


@step()
def read_at_target(life: Life) -> None:
    """An open file keeps the content of its round."""
    life.write("report", data := life.rng.randbytes(1 << 20))
    life.sync(after_fault=True)
    with open(life.target.point / "report", "rb", buffering=0) as file:
        start = file.read(100)
        life.write("report", data[::-1])
        life.sync()
        life.remove("report")
        life.sync()
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        require(start + file.readall() == data, "a reader at the target has got data of another round")
    life.sync()


def begin_slow_round(life: Life) -> None:
    """Returns in the middle of a round that needs half a minute. Mounts of the target do not show it."""
    source, target = life.sites()
    life.write("slow", life.rng.randbytes(4 << 20))
    source.geo("config", "bandwidth-limit", "128KB")
    life.start_rounds()
    target.wait_for("a round", lambda: (session(target) or {})["in_round"], 0.3)
    time.sleep(life.rng.uniform(0, 3))
    compare("the target during a round", target.point, describe(target.model.files))


@step()
def interrupt_round(life: Life) -> None:
    begin_slow_round(life)
    if life.chance(0.3):
        with cut(life.source, LINK):
            time.sleep(life.rng.choice([2, 15]))
    else:
        (site := life.pick()).end(host := life.rng.choice(site.pool))
        site.boot(host)
    life.source.insist("volume", "geo-replication", life.source.name, "config", "bandwidth-limit", "off")
    stop(life)
    life.check()
    life.remove("slow")


@step(*commands("demote", "promote"))
def planned_switch(life: Life) -> None:
    life.sync("demote")
    judge.check_read_only(life.source)
    if life.chance(0.25):
        life.source.geo("promote")
    else:
        life.target.geo("promote")
        life.source, life.target = life.target, life.source
    life.work()
    stop(life)
    judge.check_read_only(life.target)


@step(*commands("promote", "resync"))
def disaster(life: Life) -> None:
    """The source is lost or cut off, possibly during a round, and returns after the failover."""
    old, new = life.sites()
    if life.chance():
        begin_slow_round(life)
    unsent, is_down = old.model.state(), life.chance()
    with cut(old, LINK):
        if is_down:
            old.end(*old.pool)
        with new.filled(64 << 10) if life.chance(0.3) else nullcontext():
            new.geo("promote", "force")
        life.source, life.target = new, old
        judge.check_mounts(new)
        life.work()
    if is_down:
        old.boot(*old.pool)
    old.insist("volume", "geo-replication", old.name, "resync")
    has_unsent = life.adopt(old, "unsent-", unsent)
    require(has_unsent, "no snapshot has the changes that were never sent")
    new.geo("config", "bandwidth-limit", "off")
    stop(life)


@step(*commands("delete", "accept", "create"))
def new_session(life: Life) -> None:
    """The former target is used meanwhile. A snapshot keeps that work."""
    for site in life.sites():
        site.geo("delete", "force")
    if life.chance():
        life.source, life.target = life.target, life.source
    life.work()
    create_session(life)
    before = set(life.target.model.snapshots)
    life.sync()
    require(set(life.target.model.snapshots) - before, "no snapshot has the files that the first round has replaced")


@step()
def ship_disks(life: Life) -> None:
    """The target is deleted, and seeded with the bricks of a clone."""
    source, target = life.sites()
    for site in life.sites():
        site.geo("delete", "force")
    with target.unmounted():
        target.snapshot("delete", "volume", target.name)
        target.model.snapshots.clear()
        target.volume("stop")
        target.insist("volume", "delete", target.name)
        target.discard(*target.bricks())
        source.snapshot("clone", target.name, name := life.take_snapshot(source, ""))
        source.do("volume", "start", target.name)
        advice.follow(source)
        source.do("volume", "stop", target.name)
        target.layout, copies = [], len(source.layout[0])
        shipped = [Path(brick["name"].split(":")[1]) for brick in source.ask("volume", "info", target.name)[0]["bricks"]]
        for _ in shipped[::copies]:
            target.layout.append(target.new_group(copies))
        for path, brick in zip(shipped, target.bricks()):
            copy(path, brick.path)
        source.do("volume", "delete", target.name)
        source.run("rm", "-r", *shipped)
        target.volume("recover", *target.bricks())
        target.model.become(source.model.snapshots[name])
        target.backups.clear()
        advice.follow(target)
    judge.check_mounts(target)
    life.work()
    create_session(life)
    life.sync()

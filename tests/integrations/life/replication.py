"""Steps with geo-replication: rounds, their interruption, and changes of direction."""

import json
import time
from typing import Any

import advice
import judge
from judge import compare, eventually, require
from life import Life, step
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
        for site in life.sites():
            life.connect(site)
    else:
        print(f"      a new session, after {[it and it['role'] for it in found]}")
        create_session(life)
    stop(life)


@step(*commands("start", "pause", "resume", "stop", "config", "status"))
def timed_rounds(life: Life) -> None:
    source, target = life.sites()
    source.geo("config", "interval", "1s")
    source.geo("config", "repair-interval", life.rng.choice(["off", "2s"]))
    source.geo("start")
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


def begin_slow_round(life: Life) -> None:
    """Returns in the middle of a round that needs half a minute. Mounts of the target do not show it."""
    source, target = life.sites()
    data = life.rng.randbytes(4 << 20)
    for root in [source.point, source.model.files]:
        (root / "slow").write_bytes(data)
    life.work()
    source.geo("config", "bandwidth-limit", "128KB")
    source.geo("start")
    target.wait_for("a round", lambda: (session(target) or {})["in_round"], 0.3)
    time.sleep(life.rng.uniform(0, 3))
    compare("the target during a round", target.point, describe(target.model.files))


def remove_slow_file(life: Life) -> None:
    for root in [life.source.point, life.source.model.files]:
        (root / "slow").unlink(missing_ok=True)
    life.work()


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
    remove_slow_file(life)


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

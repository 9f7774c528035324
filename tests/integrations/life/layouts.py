"""Steps that change bricks and servers, as docs/servers.md and docs/racks.md say."""

import signal
from typing import Callable

import advice
from judge import require
from life import Life, step
from sites import Brick, Site

GROUPS_MAX = 3


def copies(site: Site) -> int:
    return len(site.layout[0])


def free_host(life: Life, site: Site, group: list[Brick]) -> str:
    """One without a copy of the group, if there is any."""
    return life.rng.choice([host for host in site.pool if host not in [brick.host for brick in group]] or site.pool)


def add_group(site: Site) -> None:
    site.volume("add-brick", *(group := site.new_group(copies(site))), "force")
    site.layout.append(group)


def add_copy(life: Life, site: Site) -> None:
    added = [site.new_brick(free_host(life, site, group)) for group in site.layout]
    site.volume("add-brick", "replica", copies(site) + 1, *added, "force")
    site.layout = [[*group, brick] for group, brick in zip(site.layout, added)]


def remove_copy(site: Site) -> None:
    """The oldest of each group, or one that shares its server."""
    removed = [max(group, key=lambda brick: sum(other.host == brick.host for other in group)) for group in site.layout]
    site.volume("remove-brick", "replica", copies(site) - 1, *removed, "force")
    site.layout = [[brick for brick in group if brick not in removed] for group in site.layout]
    site.discard(*removed)


def with_copies(life: Life, fits: Callable[[Site], object] = lambda _: True) -> Site:
    """A site that has several copies, which it gets if need be."""
    if copies(site := life.pick(fits)) == 1:
        add_copy(life, site)
        advice.follow(site)
    return site


def with_groups(site: Site) -> Site:
    """Gives it a second group if need be."""
    if len(site.layout) == 1:
        add_group(site)
        site.volume("rebalance", "start", "--wait")
    return site


def meanwhile(life: Life, site: Site) -> None:
    """What happens during a rebalance. Rounds wait for that of a target."""
    life.work()
    if site is life.source and life.chance():
        life.take_snapshot(site)
    if site is life.source and life.chance():
        life.sync()
    life.maybe_crash(site)
    life.work()


@step("volume add-brick", "volume rebalance start", "volume rebalance stop", "volume rebalance status")
def grow(life: Life) -> None:
    add_group(site := life.pick(lambda site: len(site.layout) < GROUPS_MAX))
    site.volume("rebalance", "start")
    site.volume("rebalance", "stop", check=False)
    life.change(site)
    site.volume("rebalance", "start")
    meanwhile(life, site)
    site.insist("volume", "rebalance", site.name, "status", "--wait")


@step(*(f"volume remove-brick {verb}" for verb in ["start", "stop", "status", "commit"]))
def shrink(life: Life) -> None:
    site = with_groups(life.pick())
    group = life.rng.choice(site.layout)
    site.volume("remove-brick", *group, "start")
    site.volume("remove-brick", *group, "stop")
    site.volume("remove-brick", *group, "start")
    meanwhile(life, site)
    site.insist("volume", "remove-brick", site.name, *group, "status", "--wait")
    advice.follow(site)
    site.volume("remove-brick", *group, "commit")
    site.layout.remove(group)
    site.discard(*group)


@step("volume add-brick", "volume remove-brick force")
def exchange_copy(life: Life) -> None:
    add_copy(life, site := life.pick())
    life.change(site)
    life.maybe_crash(site)
    advice.follow(site)
    remove_copy(site)


def move(site: Site, old: Brick, host: str) -> None:
    site.volume("replace-brick", old, new := site.new_brick(host), "commit", "force")
    site.substitute(old, new)


@step("volume replace-brick")
def move_brick(life: Life) -> None:
    site = with_copies(life)
    old = life.rng.choice(group := life.rng.choice(site.layout))
    move(site, old, free_host(life, site, [brick for brick in group if brick != old]))
    life.change(site)
    life.maybe_crash(site)


@step("volume reset-brick start", "volume reset-brick commit")
def change_disk(life: Life) -> None:
    site = with_copies(life)
    site.volume("reset-brick", brick := life.rng.choice(site.bricks()), "start")
    site.detach(brick)
    life.change(site)
    if life.chance():
        brick.image.unlink()
        site.insert_disk(brick)
    else:
        site.attach(brick)
    site.volume("reset-brick", brick, "commit", "force")


@step("peer probe", "peer detach")
def retire_server(life: Life) -> None:
    site = with_copies(life, lambda site: len(site.pool) > 1)
    site.do("peer", "probe", new := site.new_server())
    site.pool.append(new)
    old = life.rng.choice(site.pool[:-1])
    for brick in site.bricks():
        if brick.host == old:
            move(site, brick, new)
            advice.follow(site)
    site.pool.remove(old)
    site.do("peer", "detach", old)
    site.end(old, how=signal.SIGTERM)
    site.backups.clear()


@step("peer set", "peer maintenance")
def maintain_server(life: Life) -> None:
    site = life.pick(lambda site: len(site.pool) > 1)
    for number, host in enumerate(site.pool):
        site.do("peer", "set", host, "rack", f"rack{number}")
    site.do("peer", "maintenance", host := life.rng.choice(site.pool), "2h")
    site.end(host, how=signal.SIGTERM)
    if copies(site) > 1:
        life.change(site)
    advice.follow(site)
    site.do("peer", "maintenance", host, 0)
    for host in site.pool:
        site.do("peer", "set", host, "rack", "none")


@step("pool set", "pool spare add", "pool spare list", "pool spare remove")
def use_spare(life: Life) -> None:
    site = with_copies(life, lambda site: len(site.pool) > 1)
    old = life.rng.choice(group := life.rng.choice(site.layout))
    spare = site.new_brick(free_host(life, site, [brick for brick in group if brick != old]))
    site.do("pool", "spare", "add", spare)
    site.do("pool", "spare", "remove", spare)
    site.do("pool", "spare", "add", spare)
    site.do("pool", "set", "failed-disk-delay", "2s")
    site.shut_down(old)
    life.change(site)
    site.wait_for("the spare to be used", lambda: str(spare) in site.volume("info"), 1)
    site.do("pool", "set", "failed-disk-delay", "5m")
    require(str(old) in site.do("pool", "spare", "list"), "the replacement is not listed")
    site.substitute(old, spare)

"""Steps that follow the recipes of docs/recovery.md and docs/running.md."""

import shutil
import signal
import time
from typing import Any

import advice
import judge
import replication
from administration import set_quota
from judge import compare, require
from layouts import copies, remove_copy, with_copies, with_groups
from life import Life, step
from model import copy
from sites import Brick, Site
from snapshots import add_schedule, restore
from specimens import describe

# Bricks get their copy of quotas and schedules "a few seconds after each change".
POLICY_SECONDS = 5
# They record how far their data goes within about half a second.
POSITION_SECONDS = 2


def has_three_servers(site: Site) -> bool:
    return len(site.pool) == 3


def has_distinct_hosts(site: Site) -> bool:
    """Whether each copy is on another server, also after `with_copies`."""
    return has_three_servers(site) and all(len({brick.host for brick in group}) == len(group) for group in site.layout)


def swap_disk(site: Site, brick: Brick) -> None:
    site.discard(brick)
    site.insert_disk(brick)


@step()
def lost_disk(life: Life) -> None:
    site = with_copies(life)
    site.shut_down(brick := life.rng.choice(site.bricks()))
    life.change(site)
    advice.follow(site, lambda verdict: verdict["state"] != "well")
    swap_disk(site, brick)


@step("peer replace")
def lost_server(life: Life) -> None:
    site = with_copies(life, has_distinct_hosts)
    site.end(host := life.rng.choice(site.pool))
    site.lost.add(host)
    life.change(site)
    advice.follow(site)


@step("peer probe")
def lost_data_directory(life: Life) -> None:
    site = life.pick(has_three_servers)
    site.end(host := life.rng.choice(site.pool))
    site.empty(host)
    site.boot(host)
    site.do("peer", "probe", host, on=next(other for other in site.pool if other != host))


@step("server", "volume recover")
def lost_majority(life: Life) -> None:
    site = life.pick(has_three_servers)
    life.rng.shuffle(site.pool)
    survivor, *others = site.pool
    site.end(*others)
    site.end(survivor, how=signal.SIGTERM)
    log = site.work / f"{survivor}.log"
    before = log.stat().st_size
    site.force_new_cluster(survivor)
    site.wait_for("a cluster of one", lambda: b"\nready" in log.read_bytes()[before - 1 :])
    site.end(survivor, how=signal.SIGINT)
    site.empty(*others)
    site.boot(*site.pool)
    for host in others:
        site.do("peer", "probe", host)
    site.volume("recover")


def prepare_loss_of_store(life: Life, site: Site) -> str:
    """Makes changes that no backup has, and returns the name of a new schedule."""
    if site is life.source and life.chance():
        set_quota(life)
    life.change(site)
    schedule = add_schedule(life, site)
    time.sleep(POLICY_SECONDS)
    return schedule


def go_on_with_other_store(life: Life, site: Site, schedule: str) -> None:
    advice.follow(site, replication.is_well_but_for_session)
    judge.eventually(site.patience, lambda: judge.check_snapshot_names(site))
    judge.check_mounts(site)
    site.snapshot("schedule", "delete", schedule)
    if site is life.source:
        judge.check_quotas(site)
    replication.reconnect(life)


@step("snapshot save", "snapshot status", "snapshot restore", "cluster secure", "volume recover")
def old_store(life: Life) -> None:
    site = life.pick()
    if site is life.source and life.chance():
        # The backup may show the restore as running.
        restore(life, meanwhile=site.back_up_store)
    else:
        site.back_up_store()
    schedule = prepare_loss_of_store(life, site)
    backup = life.rng.choice(site.backups)
    print(f"      from {backup.name}")
    site.do("snapshot", "status", backup)
    site.end(*site.pool)
    site.empty(*site.pool)
    members = ",".join(f"{host}=http://{host}:2380" for host in site.pool)
    for host in site.pool:
        flags = [f"--name={host}", f"--data-dir=/run/{host}", f"--initial-advertise-peer-urls=http://{host}:2380"]
        site.do("snapshot", "restore", backup, *flags, f"--initial-cluster={members}", on=host)
    site.boot(*site.pool)
    site.insist("cluster", "secure")
    # The records may know only bricks whose disks are gone.
    if site.attempt("volume", "recover", site.name).returncode:
        print("      the bricks have to be named")
        site.volume("recover", *site.bricks())
    go_on_with_other_store(life, site, schedule)


@step("volume recover")
def no_store(life: Life) -> None:
    schedule = prepare_loss_of_store(life, site := life.pick())
    with site.unmounted():
        site.end(*site.pool)
        site.empty(*site.pool)
        site.boot(*site.pool)
        for host in site.pool[1:]:
            site.do("peer", "probe", host)
        site.volume("recover", life.rng.choice(site.bricks()))
        site.insist("cluster", "secure")
    site.backups.clear()
    go_on_with_other_store(life, site, schedule)


def back_up_brick(site: Site, brick: Brick) -> None:
    """As of one moment."""
    site.servers[brick.host].send_signal(signal.SIGSTOP)
    copy(brick.path, brick.disk.with_suffix(".backup"))
    site.servers[brick.host].send_signal(signal.SIGCONT)
    advice.follow(site)


def epochs(site: Site) -> list[int]:
    return site.ask("volume", "status", site.name)[0]["epochs"]


def restore_brick(brick: Brick) -> None:
    copy(backup := brick.disk.with_suffix(".backup"), brick.path)
    shutil.rmtree(backup)


def has_diverged(verdict: dict[str, Any]) -> bool:
    return any(finding["code"] == "conflict" and "diverged" in finding["what"] for finding in verdict["findings"])


@step()
def brick_from_backup(life: Life) -> None:
    """It starts with the newer copies running, or before them."""
    site = with_copies(life, has_distinct_hosts)
    brick = life.rng.choice(group := life.rng.choice(site.layout))
    back_up_brick(site, brick)
    life.change(site)
    if len(group) > 2 or life.chance():
        site.end(brick.host)
        return restore_brick(brick)
    with site.unmounted():
        time.sleep(POSITION_SECONDS)
        site.end(*site.pool, how=life.rng.choice([signal.SIGTERM, signal.SIGKILL]))
        restore_brick(brick)
        newer = next(other for other in group if other != brick)
        site.boot(*(host for host in site.pool if host != newer.host))
        # A background job, such as the removal of a snapshot, may write to the old copy before the newer one returns.
        advice.follow(site, lambda verdict: verdict["state"] == "well" or has_diverged(verdict))
        if has_diverged(advice.status(site)):
            print("      the copies have diverged")
            site.volume("recover", "source-brick", newer, "force")
            advice.follow(site, replication.is_well_but_for_session)
    life.sync(after_fault=True)


def with_one_pair(life: Life) -> Site:
    """The source, reduced to one group of two copies, so that the model can tell what the loss of one copy costs."""
    site = with_copies(life, lambda site: site is life.source and has_distinct_hosts(site))
    if copies(site) > 2:
        remove_copy(site)
    if leaving := site.bricks()[2:]:
        site.volume("remove-brick", *leaving, "start", "--wait")
        site.volume("remove-brick", *leaving, "commit")
        del site.layout[1:]
        site.discard(*leaving)
    advice.follow(site)
    return site


@step("brick export", "volume recover")
def diverged_copies(life: Life) -> None:
    site = with_one_pair(life)
    old, newer = life.rng.sample(site.layout[0], 2)
    # A copy from an earlier epoch would not serve.
    then, epoch = None, None
    while epoch != epochs(site):
        then, epoch = site.model.state(), epochs(site)
        back_up_brick(site, old)
        life.work()
        time.sleep(POSITION_SECONDS)
    kept = site.model.state()
    with site.unmounted():
        # An orderly stop would record that one copy has left.
        site.end(*site.pool)
        restore_brick(old)
        site.boot(*(host for host in site.pool if host != newer.host))
        site.model.become(then)
    life.work()
    with site.unmounted():
        site.boot(newer.host)
        advice.follow(site, lambda verdict: any(finding["code"] == "conflict" for finding in verdict["findings"]))
        site.do("brick", "export", "--to", export := site.work / site.unique("export"), old.path)
        compare("the export of the copy that is given up", export, describe(site.model.files))
        site.volume("recover", "source-brick", newer, "force")
        site.model.become(kept)
        advice.follow(site, replication.is_well_but_for_session)
    life.sync(after_fault=True)


@step("volume recover")
def only_a_stale_copy(life: Life) -> None:
    """The target may have changes that the source loses."""
    site = with_one_pair(life)
    stale, current = life.rng.sample(site.layout[0], 2)
    then = site.model.state()
    site.end(stale.host, how=signal.SIGTERM)
    life.work()
    if life.chance():
        life.sync(after_fault=True)
    with site.unmounted():
        site.end(current.host)
        swap_disk(site, current)
        site.boot(stale.host, current.host)
        said = site.attempt("volume", "recover", site.name, "--dry-run")
        require("DATA LOSS" in said.stdout + said.stderr, f"the plan names no loss: {said.stdout}{said.stderr}")
        site.volume("recover", "force")
        site.model.become(then)
        advice.follow(site, replication.is_well_but_for_session)
    life.sync(after_fault=True)


@step("volume remove-brick force")
def lost_group(life: Life) -> None:
    """At the target, which gets the files again. Its own snapshots have lost theirs for good."""
    life.change(site := with_groups(life.target))
    for name in list(site.model.snapshots):
        life.delete_snapshot(site, name)
    with site.unmounted():
        site.end(*site.pool)
        site.layout.remove(group := life.rng.choice(site.layout))
        site.discard(*group)
        site.boot(*site.pool)
        site.insist("volume", "remove-brick", site.name, *group, "force")
        site.volume("rebalance", "status", "--wait")
        life.sync(after_fault=True)

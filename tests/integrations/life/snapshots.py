"""Steps with snapshots: restores, clones, schedules, and the space that they give back."""

import os
from typing import Callable

import advice
import judge
import users
from judge import compare, eventually, require
from known import KNOWN_FAILURES
from life import Life, step
from model import copy
from sites import Site
from specimens import describe

BALLAST_BYTES = 12 << 20


def last_job(site: Site, target: str) -> dict:
    site.insist("volume", "snapshot", "jobs", target, "--wait")
    return max(site.ask("volume", "snapshot", "jobs", target), key=lambda job: job["started"])


@step("volume snapshot restore", "volume snapshot jobs")
def restore(life: Life, meanwhile: Callable[[], object] = lambda: None) -> None:
    site, (name, state) = life.source, life.some_snapshot()
    before = site.model.state(state.scope)
    site.snapshot("restore", name, "--no-wait")
    meanwhile()
    life.maybe_crash(site)
    job = last_job(site, f"{site.name}/{state.scope}".rstrip("/"))
    require(job["state"] == "done", f"the restore of {name} has ended as {job}")
    site.model.become(state)
    site.model.snapshots[job["safety"]] = before
    if life.chance(0.3):
        life.check()
        site.snapshot("restore", job["safety"])
        life.adopt(site, "before-restore-", state)
        site.model.become(before)


@step("volume snapshot cancel")
def cancel_restore(life: Life) -> None:
    site, (name, state) = life.source, life.some_snapshot()
    before, target = site.model.state(state.scope), f"{site.name}/{state.scope}".rstrip("/")
    site.snapshot("restore", name, "--no-wait")
    if (done := site.attempt("volume", "snapshot", "cancel", target)).returncode:
        require("already complete" in done.stderr, done.stderr)
        site.model.become(state)
    life.adopt(site, "before-restore-", before)


@step("volume snapshot clone")
def clone_to_directory(life: Life) -> None:
    site, (name, state) = life.source, life.some_snapshot()
    site.snapshot("clone", target := f"{site.name}/{(directory := site.unique('clone'))}", name, "--no-wait")
    life.maybe_crash(site)
    require((job := last_job(site, target))["state"] == "done", f"the clone of {name} has ended as {job}")
    copy(state.files, site.model.files / directory)
    if life.chance():
        life.sync(after_fault=True)
    life.check()
    life.remove(directory)


@step("volume snapshot clone", "volume start", "volume stop", "volume delete")
def clone_to_volume(life: Life) -> None:
    site = life.pick()
    name = life.take_snapshot(site, "")
    life.work()
    life.sync()
    site.snapshot("clone", clone := site.unique("trial"), name)
    site.do("volume", "start", clone)
    with site.new_mount(clone) as mount:
        compare(f"the clone of {name}", mount, site.model.snapshots[name].tree)
        copy(site.model.snapshots[name].files, model := site.work / clone)
        users.work(life.rng, mount, model, 8, site.work / "commands.txt")
        compare(f"the changed clone of {name}", mount, describe(model))
    site.do("volume", "stop", clone)
    site.do("volume", "delete", clone)


@step("volume snapshot diff", "volume snapshot info", "volume snapshot list", "volume snapshot status", "mount")
def browse_snapshot(life: Life) -> None:
    site, (name, state) = life.source, life.some_snapshot()
    require(name in site.snapshot("info", name) and name in site.snapshot("list", site.name), f"{name} is not shown")
    site.snapshot("status", site.name)
    with site.new_mount(f"/snaps/{name}/{site.name}/{state.scope}".rstrip("/")) as mount:
        compare(f"the mounted snapshot {name}", mount, state.tree)
    said, now = site.snapshot("diff", name), describe(site.model.files / state.scope)
    named = {os.path.basename(path.rstrip("/")) for line in said.splitlines() for path in line.split("\t")[1:]}
    # A file may be named by another of its links, or only through its directory.
    for (path, part), value in now.items():
        if part == "data" and state.tree.get((path, part), value) != value and now[path, "links"] == 1:
            require(named & set(path.split("/")), f"{path} has changed since {name}, but the diff is:\n{said}")


def add_schedule(life: Life, site: Site) -> str:
    """Returns its name, once it has taken its first snapshot."""
    site.snapshot("schedule", "add", name := site.unique("yearly"), site.name, "yearly", "--keep=1")
    life.maybe_crash(site)
    advice.follow(site)
    site.wait_for("the schedule's first snapshot", lambda: life.adopt(site, name, site.model.state()), 1)
    return name


@step("volume snapshot schedule add", "volume snapshot schedule list", "volume snapshot schedule delete", "volume snapshot config")
def schedule(life: Life) -> None:
    site = life.pick()
    site.snapshot("config", site.name, "snap-max-hard-limit", life.rng.randrange(50, 200))
    name = add_schedule(life, site)
    require(name in site.snapshot("schedule", "list"), f"the schedule {name} is not shown")
    site.snapshot("schedule", "delete", name)


@step("volume snapshot create", "volume snapshot delete")
def free_space(life: Life) -> None:
    """Each round also ends with this step."""
    life.write("ballast", life.rng.randbytes(BALLAST_BYTES))
    life.sync()
    for site in life.sites():
        life.take_snapshot(site, "")
    life.remove("ballast")
    for site in life.sites():
        for name in life.rng.sample(list(site.model.snapshots), len(site.model.snapshots)):
            life.delete_snapshot(site, name)
        life.maybe_crash(site)
    # The target keeps the round before the last.
    life.sync(after_fault=True)
    life.sync(after_fault=True)

    def check_space() -> None:
        if "late-deletion" in KNOWN_FAILURES:
            life.sync(after_fault=True)
        for site in life.sites():
            judge.check_space(site)

    eventually(life.source.patience, check_space)

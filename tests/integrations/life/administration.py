"""Steps with the everyday commands: those that show something, options, quotas, credentials and checks."""

import errno
import os

import users
from judge import check_refusal, compare, eventually, require
from life import Life, step
from model import TENANTS
from specimens import describe, sync

TOP_LISTS = ["open", "read", "write", "opendir", "readdir", "read-perf", "write-perf"]
OPTIONS = [
    ("performance.write-behind", "off"),
    ("performance.quick-read", "off"),
    ("performance.direct-read", "off"),
    ("cluster.rebal-throttle", "aggressive"),
    ("features.scrub-throttle", "aggressive"),
    ("storage.sync-interval", "1"),
]


@step("status", "jobs", "doctor", "stats", "peer status", "pool list", "member list", "volume list", "volume info", "volume status")
def look_around(life: Life) -> None:
    site = life.pick()
    require("WELL" in site.do("status"), "the text of `status` has another verdict than its JSON")
    site.do("jobs")
    site.do("stats", site.point, on=site.client)
    require(site.pool[0] in (done := site.attempt("doctor")).stdout, f"doctor says {done.stdout}{done.stderr}")
    for words in [["peer", "status"], ["member", "list", f"--endpoints={site.pool[0]}:2379"], ["pool", "list"]]:
        said = site.do(*words, on=site.pool[0])
        require(all(host in said for host in site.pool[1:]), f"`{' '.join(words)}` lacks one of {site.pool}: {said}")
    require(site.ask("volume", "list") == [site.name], f"{site.name} has other volumes")
    for words in [["info"], ["status"], ["status", "detail"]]:
        said = site.volume(*words)
        require(all(str(brick) in said for brick in site.bricks()), f"`volume {words[0]}` lacks a brick: {said}")
    require(site.client in site.volume("status", "clients"), "the users' mount is not shown")


@step("volume set", "volume get", "volume reset")
def change_options(life: Life) -> None:
    site, ((kept, value), (reset, other)) = life.pick(), life.rng.sample(OPTIONS, 2)
    site.volume("set", kept, value, reset, other)
    life.change(site)
    site.volume("reset", reset)
    options = site.ask("volume", "get", site.name, "all")
    require(options[kept] == value and options[reset] != other, f"after setting {kept} and resetting {reset}: {options}")


@step("volume profile start", "volume profile info", "volume profile stop", *(f"volume top {it}" for it in TOP_LISTS))
def profile(life: Life) -> None:
    site = life.source
    site.volume("profile", "start")
    life.work()
    site.volume("profile", "info")
    for kind in TOP_LISTS:
        site.volume("top", kind)
    site.volume("profile", "stop")


@step(*(f"volume quota {verb}" for verb in ["enable", "default-soft-limit", "limit-usage", "list", "limit-objects", "list-objects"]))
def set_quota(life: Life) -> None:
    site, tenant, limit = life.source, life.rng.choice(TENANTS), life.rng.randrange(100, 200) << 20
    site.volume("quota", "enable", check=False)
    site.volume("quota", "default-soft-limit", "90%")
    site.volume("quota", "limit-usage", f"/{tenant}", limit)
    site.model.quotas[tenant] = limit
    life.work()
    site.volume("quota", "list")
    site.volume("quota", "limit-objects", f"/{tenant}", 1000)
    objects = len({path.lstat().st_ino for path in (site.model.files / tenant).rglob("*")}) + 1

    def check_count() -> None:
        used = site.ask("volume", "quota", site.name, "list-objects", f"/{tenant}")[0]["objects"]["used"]
        require(used == objects, f"{tenant} is charged for {used} objects, and has {objects}")

    eventually(site.patience, check_count)


@step("volume quota remove", "volume quota remove-objects", "volume quota disable")
def remove_quotas(life: Life) -> None:
    set_quota(life)
    site, tenant = life.source, life.rng.choice(list(life.source.model.quotas))
    site.volume("quota", "limit-objects", f"/{tenant}", 500)
    site.volume("quota", "remove-objects", f"/{tenant}")
    site.volume("quota", "remove", f"/{tenant}")
    del site.model.quotas[tenant]
    life.work()
    life.check()
    site.volume("quota", "disable")
    site.model.quotas.clear()


@step("credential create", "credential list", "credential revoke")
def confine_tenant(life: Life) -> None:
    site, tenant = life.source, life.rng.choice(TENANTS)
    site.do("credential", "create", name := site.unique(tenant), "--directory", f"{site.name}/{tenant}")
    require(name in site.do("credential", "list"), f"the credential {name} is not shown")
    with site.new_mount(f"/{site.name}/{tenant}", f"credential={site.work}/{name}.credential") as mount:
        for directory in [mount, site.model.files / tenant]:
            users.write(directory / name, name.encode())
        sync(mount / name)
        life.work()
        compare(f"the mount of {tenant}", mount, describe(site.model.files / tenant))
    site.do("credential", "revoke", name)


@step("cluster rotate")
def rotate_authority(life: Life) -> None:
    life.pick().do("cluster", "rotate")
    life.work()
    life.sync(after_fault=True)


@step("volume stop", "volume start")
def restart_volume(life: Life) -> None:
    site = life.pick()
    site.volume("stop")
    life.maybe_crash(site)
    site.insist("volume", "start", site.name)


@step("volume create", "volume start", "volume stop", "volume delete")
def second_volume(life: Life) -> None:
    """Its brick keeps the files when it is deleted."""
    site = life.pick()
    site.do("volume", "create", name := site.unique("scratch"), brick := site.new_brick(life.rng.choice(site.pool)))
    site.do("volume", "start", name)
    with site.new_mount(name) as mount:
        users.write(mount / "note", name.encode())
    site.do("volume", "stop", name)
    site.do("volume", "delete", name)
    require((brick.path / "note").read_text() == name, f"{brick} has lost its file")
    site.discard(brick)


@step("volume upgrade")
def upgrade_volume(life: Life) -> None:
    site = life.pick()
    site.volume("upgrade")
    life.change(site)
    site.volume("scrub", "--wait")


@step("remount")
def hand_over_mount(life: Life) -> None:
    site = life.pick()
    descriptor = os.open(site.point / TENANTS[0], os.O_RDONLY)
    site.do("remount", site.point, on=site.client)
    require(sorted(os.listdir(descriptor)) == sorted(os.listdir(site.model.files / TENANTS[0])), "an open directory has changed")
    os.close(descriptor)


@step("volume check", "volume scrub", "volume heal full", "volume heal info", "volume heal statistics", "volume heal scrub", "brick held")
def verify_volume(life: Life) -> None:
    site = life.pick()
    site.volume("check")
    site.volume("scrub", "--wait")
    for words in [["full", "--wait"], ["scrub", "--wait"], ["info"], ["info", "summary"], ["statistics", "heal-count"]]:
        site.volume("heal", *words)
    site.do("brick", "held", life.rng.choice(site.bricks()).path)


@step()
def make_read_only(life: Life) -> None:
    site = life.source
    site.volume("set", "features.read-only", "on")
    life.sync()
    with site.new_mount() as mount:
        check_refusal("a mkdir in a read-only volume", (mount / "forbidden").mkdir, errno.EROFS)
    with site.unmounted():
        site.volume("reset", "features.read-only")

"""The CSI driver's snapshots and clones."""

import errno
import itertools
import json
import os
import time
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Iterator

from csi import CREATE, ID, MIB, STAGE, STAGING, UNKNOWN, capability, expect, is_on_a_brick, listed, secret, size, without, write
from machine import WORK, brickraft, equal, errno_of, main, wait_for
from plugin import PB, Plugin

SNAPSHOT = {"name": "snapshot-1", "source_volume_id": ID}
SNAPSHOT_ID = "rep@snapshot-1"


def from_snapshot(text: str = SNAPSHOT_ID) -> dict:
    return {"volume_content_source": {"snapshot": {"snapshot_id": text}}}


def from_volume(text: str = ID) -> dict:
    return {"volume_content_source": {"volume": {"volume_id": text}}}


@contextmanager
def staged(plugin: Plugin, volume_id: str, **fields: Any) -> Iterator[Path]:
    plugin.call("NodeStageVolume", **STAGE | fields | {"volume_id": volume_id})
    yield STAGING
    plugin.call("NodeUnstageVolume", volume_id=volume_id, staging_target_path=STAGING)


def fill(root: Path, files: int) -> None:
    (root / "dir").mkdir()
    for n in range(files):
        (root / f"dir/file-{n}").write_bytes(os.urandom(5000))
    os.link(root / "dir/file-0", root / "hard")
    (root / "soft").symlink_to("dir/file-0")
    # As kubelet applies an fsGroup.
    os.chown(root, 1000, 2000)
    root.chmod(0o2770)


def tree(root: Path) -> dict:
    def describe(path: Path) -> tuple:
        stat = path.lstat()
        content = path.readlink() if path.is_symlink() else path.is_file() and (stat.st_nlink, hash(path.read_bytes()))
        return stat.st_mode, stat.st_uid, stat.st_gid, content

    return {str(path.relative_to(root)): describe(path) for path in [root, *root.rglob("*")]}


def ask(*words: str) -> list[dict]:
    return json.loads(brickraft("--json", "volume", "snapshot", *words))


def snapshots(plugin: Plugin, **fields: Any) -> list[str]:
    return [entry.snapshot.snapshot_id for entry in plugin.call("ListSnapshots", **fields).entries]


def check_nothing_is_left(plugin: Plugin) -> None:
    equal((listed(plugin), ask("list"), [job for job in ask("jobs") if not job["finished"]]), ([], [], []))
    with staged(plugin, "rep/csi") as parent:
        equal(os.listdir(parent), [])
    wait_for("the removal of all copies", lambda: not is_on_a_brick("file-0"))


def life_cycle() -> None:
    brickraft("cluster", "secure")
    brickraft("volume", "set", "rep", "client.ssl", "on")
    secret("controller")
    node, tenant = secret("node", "--read-only"), secret("tenant", f"--directory={ID}")
    plugin = Plugin("--host-pid=1", f"--credential={WORK}/controller.credential")
    call = plugin.call_with_kills
    plugin.call("CreateVolume", **CREATE)
    with staged(plugin, ID, volume_capability=capability("SINGLE_NODE_WRITER"), **tenant) as root:
        fill(root, 3)
        old = tree(root)
        snapshot = call("CreateSnapshot", **SNAPSHOT).snapshot
        equal((snapshot.snapshot_id, snapshot.source_volume_id, snapshot.size_bytes), (SNAPSHOT_ID, ID, 8 * MIB))
        assert snapshot.ready_to_use and abs(snapshot.creation_time.seconds - time.time()) < 900
        (root / "dir/file-1").write_text("changed")
        (root / "dir/file-2").unlink()
        new = tree(root)
        clone_request = CREATE | from_volume() | {"name": "cloned"}
        clone = call("CreateVolume", **clone_request).volume
        equal(clone.content_source, PB.VolumeContentSource(volume={"volume_id": ID}))
        (root / "hard").write_text("later")

    expect(plugin, "CreateSnapshot", SNAPSHOT | {"name": "denied"}, UNAVAILABLE=[node, tenant])
    expect(plugin, "CreateVolume", CREATE | from_snapshot() | {"name": "denied"}, UNAVAILABLE=[node, tenant])
    expect(plugin, "DeleteSnapshot", {"snapshot_id": SNAPSHOT_ID}, UNAVAILABLE=[node, tenant])
    expect(plugin, "ListSnapshots", {}, UNAVAILABLE=[tenant])

    # The snapshot outlives its claim, and the copies outlive their sources.
    plugin.call("DeleteVolume", volume_id=ID)
    equal(plugin.call("CreateSnapshot", **SNAPSHOT).snapshot, snapshot)
    restore_request = CREATE | from_snapshot() | size(12) | {"name": "restored"}
    restored = call("CreateVolume", **restore_request).volume
    call("DeleteSnapshot", snapshot_id=SNAPSHOT_ID)
    equal(ask("list"), [])
    for request, volume, expected, mib in [(clone_request, clone, new, 8), (restore_request, restored, old, 12)]:
        equal((plugin.call("CreateVolume", **request).volume, volume.capacity_bytes), (volume, mib * MIB))
        expect(plugin, "NodeStageVolume", STAGE | {"volume_id": volume.volume_id}, UNAVAILABLE=[tenant])
        with staged(plugin, volume.volume_id, **secret(request["name"], f"--directory={volume.volume_id}")) as root:
            equal(tree(root), expected)
            (root / "dir/file-1").rename(root / "moved")
            equal(errno_of(lambda: write(root / "hard", 80)), errno.EDQUOT)
        call("DeleteVolume", volume_id=volume.volume_id)
    check_nothing_is_left(plugin)


def interrupt_clone(plugin: Plugin, request: dict) -> str:
    """Kills the driver and stops the pool during the copy. Returns the clone's id."""
    target = f"rep/csi/{request['name']}"

    def is_running() -> bool:
        return [job["state"] for job in ask("jobs", target)] == ["running"]

    for attempt in itertools.count():
        assert attempt < 10, "no copy was interrupted"
        sent = plugin.send("CreateVolume", **request)
        while not sent.done() and not is_running():
            time.sleep(0.01)
        brickraft("volume", "stop", "rep")
        plugin.restart()
        if is_running():
            break
        brickraft("volume", "start", "rep")
        plugin.call("DeleteVolume", volume_id=target)
    # After any other error a provisioner would forget the volume.
    equal(plugin.code("CreateVolume", **request), "UNAVAILABLE")
    return target


def interruptions() -> None:
    plugin = Plugin("--host-pid=1")
    plugin.call("CreateVolume", **CREATE)
    with staged(plugin, ID) as root:
        fill(root, 200)
        expected = tree(root)
    plugin.call("CreateSnapshot", **SNAPSHOT)

    abandoned = interrupt_clone(plugin, CREATE | from_volume() | {"name": "abandoned"})
    equal((len(ask("list")), snapshots(plugin)), (2, [SNAPSHOT_ID]))
    brickraft("volume", "start", "rep")
    plugin.call("DeleteVolume", volume_id=abandoned)

    request = CREATE | from_snapshot() | {"name": "resumed"}
    resumed = interrupt_clone(plugin, request)
    equal(plugin.code("DeleteSnapshot", snapshot_id=SNAPSHOT_ID), "FAILED_PRECONDITION")
    brickraft("volume", "start", "rep")
    equal(listed(plugin), [ID])
    expect(plugin, "CreateVolume", request, ALREADY_EXISTS=without("volume_content_source"))
    expect(plugin, "CreateSnapshot", {"name": "early"}, NOT_FOUND=[{"source_volume_id": resumed}])
    plugin.call("DeleteVolume", volume_id=ID)
    plugin.call("CreateVolume", **request)
    plugin.call("DeleteSnapshot", snapshot_id=SNAPSHOT_ID)
    with staged(plugin, resumed) as root:
        equal(tree(root), expected)
    plugin.call("DeleteVolume", volume_id=resumed)
    check_nothing_is_left(plugin)


def static_volumes(plugin: Plugin) -> None:
    """A directory without a quota, and the whole pool, before the first claim has enabled quotas."""
    with staged(plugin, "rep") as root:
        (root / "static").mkdir()
        fill(root / "static", 1)
        trees = {"rep": tree(root), "rep/static": tree(root / "static")}
    for snapshot in [plugin.call("CreateSnapshot", name=source, source_volume_id=source).snapshot for source in trees]:
        equal(snapshot.size_bytes, 0)
        plugin.call("CreateVolume", **CREATE, **from_snapshot(snapshot.snapshot_id))
        with staged(plugin, ID) as root:
            equal(tree(root), trees[snapshot.source_volume_id])
        plugin.call("DeleteSnapshot", snapshot_id=snapshot.snapshot_id)
        plugin.call("DeleteVolume", volume_id=ID)


def clone_codes(plugin: Plugin) -> None:
    request, small = CREATE | from_snapshot() | {"name": "pvc-2"}, {"capacity_range": {"limit_bytes": MIB}}
    absent = [from_snapshot(text) for text in ["fake", "rep@absent", "rep@", ID]] + [from_volume(item["volume_id"]) for item in UNKNOWN]
    expect(
        plugin,
        "CreateVolume",
        request,
        INVALID_ARGUMENT=[{"volume_content_source": {}}, from_snapshot(""), from_volume(""), {"parameters": {"volume": "old"}}],
        NOT_FOUND=absent + [from_volume("rep/csi/pvc-2")],
        OUT_OF_RANGE=[small, small | from_volume()],
        OK=without("capacity_range"),
        ALREADY_EXISTS=[size(16), small, from_volume(), {"name": "pvc-1"}, *without("volume_content_source")],
    )
    equal(plugin.call("CreateVolume", **request | size(4)).volume.capacity_bytes, 8 * MIB)


def listings(plugin: Plugin) -> None:
    other = "rep/csi/pvc-2"
    ids = [plugin.call("CreateSnapshot", name=name, source_volume_id=other).snapshot.snapshot_id for name in ["n" * 128, "all"]]
    assert all(len(text) <= 128 for text in ids)
    brickraft("volume", "snapshot", "create", "manual", other, "no-timestamp")
    ids = sorted([*ids, "rep@manual"])
    equal((snapshots(plugin, source_volume_id=other), snapshots(plugin, snapshot_id=ids[0])), (ids, ids[:1]))
    for filters in [{"snapshot_id": "fake"}, {"source_volume_id": "fake"}, {"snapshot_id": ids[0], "source_volume_id": ID}]:
        equal(snapshots(plugin, **filters), [])
    equal((snapshots(plugin, max_entries=2), plugin.call("ListSnapshots", max_entries=4).next_token), (ids[:2], ""))
    token = plugin.call("ListSnapshots", max_entries=2).next_token
    plugin.call("DeleteSnapshot", snapshot_id=ids[1])
    equal(snapshots(plugin, starting_token=token), [ids[2], SNAPSHOT_ID])
    expect(plugin, "ListSnapshots", {}, ABORTED=[{"starting_token": "invalid-token"}], INVALID_ARGUMENT=[{"max_entries": -1}])


def codes() -> None:
    brickraft("volume", "create", "old", f"h1:{WORK}/old", "force", "--format-level=3")
    brickraft("volume", "start", "old")
    plugin = Plugin("--volume=h1:old")
    static_volumes(plugin)
    plugin.call("CreateVolume", **CREATE)
    expect(
        plugin,
        "CreateSnapshot",
        SNAPSHOT,
        INVALID_ARGUMENT=without(*SNAPSHOT) + [{"parameters": {"volume": "rep"}}],
        NOT_FOUND=[{"source_volume_id": item["volume_id"]} for item in UNKNOWN],
        FAILED_PRECONDITION=[{"source_volume_id": "old"}],
        OK=[{}, {"parameters": {"csi.storage.k8s.io/volumesnapshot/name": "x"}}],
        ALREADY_EXISTS=[{"source_volume_id": "rep/static"}],
    )
    # The snapshot keeps the earlier size.
    plugin.call("ControllerExpandVolume", volume_id=ID, **size(20))
    clone_codes(plugin)
    listings(plugin)
    deletions = {"": "INVALID_ARGUMENT", "rep@manual": "INVALID_ARGUMENT", "other@x": "FAILED_PRECONDITION", "fake": "OK", "rep@x": "OK"}
    equal({text: plugin.code("DeleteSnapshot", snapshot_id=text) for text in deletions}, deletions)
    brickraft("volume", "snapshot", "config", "rep", "snap-max-hard-limit", "1")
    expect(plugin, "CreateSnapshot", SNAPSHOT, OK=[{}], RESOURCE_EXHAUSTED=[{"name": "second"}])


if __name__ == "__main__":
    main(globals())

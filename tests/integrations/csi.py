"""The CSI driver, called as kubelet and the sidecars call it."""

import errno
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path
from typing import Any, Callable

from machine import BRICKRAFT, PATIENCE, WORK, brickraft, equal, errno_of, main, run, wait_for
from plugin import COMMAND, KUBELET, SOCKET, STATE, Plugin

MIB = 1 << 20
STAGING = KUBELET / "global mount"
POD_A, POD_B = KUBELET / "a", KUBELET / "b"
ID = "rep/csi/pvc-1"


def capability(mode: str = "MULTI_NODE_MULTI_WRITER", **mount: Any) -> dict:
    return {"mount": mount, "access_mode": {"mode": mode}}


def size(mib: int) -> dict:
    return {"capacity_range": {"required_bytes": mib * MIB}}


CREATE = {"name": "pvc-1", "volume_capabilities": [capability()], **size(8)}
UNSTAGE = {"volume_id": ID, "staging_target_path": STAGING}
STAGE = UNSTAGE | {"volume_capability": capability()}
PUBLISH = STAGE | {"target_path": POD_A}


def mount_count() -> int:
    return Path("/proc/self/mounts").read_text().count(f" {KUBELET}/")


def processes_with(text: str) -> list[int]:
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        errno_of(lambda: text.encode() in (process / "cmdline").read_bytes() and found.append(int(process.name)))
    return sorted(found)


def mount_processes(point: Path = STAGING) -> list[int]:
    """The supervisor and then the process of a staged mount."""
    return processes_with(f"{point}\0-o")


def stats(plugin: Plugin) -> Any:
    return plugin.call("NodeGetVolumeStats", volume_id=ID, volume_path=POD_A)


def listed(plugin: Plugin, **fields: Any) -> list[str]:
    return [entry.volume.volume_id for entry in plugin.call("ListVolumes", **fields).entries]


def write(path: Path, mib: int) -> None:
    with open(path, "wb", buffering=0) as file:
        for _ in range(mib):
            file.write(b"x" * MIB)
            os.fsync(file.fileno())


def is_on_a_brick(name: str) -> bool:
    return any(name in dirs + files for brick in WORK.glob("brick?") for _, dirs, files in os.walk(brick))


def tear_down(call: Callable, **secrets: Any) -> None:
    for pod in [POD_A, POD_B]:
        call("NodeUnpublishVolume", volume_id=ID, target_path=pod)
        assert not pod.exists()
    call("NodeUnstageVolume", **UNSTAGE)
    equal((mount_count(), os.listdir(STATE / "staged")), (0, []))
    wait_for("the end of the mount's processes", lambda: not mount_processes())
    assert is_on_a_brick("pvc-1")
    call("DeleteVolume", volume_id=ID, **secrets)
    assert not is_on_a_brick("pvc-1")


def life_cycle() -> None:
    plugin = Plugin("--host-pid=1")
    call = plugin.call_with_kills
    volume = call("CreateVolume", **CREATE).volume
    equal((volume.volume_id, volume.capacity_bytes, listed(plugin)), (ID, 8 * MIB, [ID]))
    call("NodeStageVolume", **STAGE)
    call("NodePublishVolume", **PUBLISH)
    for n in range(20):
        (POD_A / str(n)).mkdir()
    wait_for("the claim's own inodes", lambda: stats(plugin).usage[1].used == 21)

    with open(POD_A / "open", "wb", buffering=0) as file:
        file.write(b"before")
        call("NodePublishVolume", **STAGE, target_path=POD_B, readonly=True)
        equal((errno_of((POD_B / "new").touch), mount_count()), (errno.EROFS, 3))
        assert os.statvfs(POD_B).f_flag & os.ST_NODEV
        os.fsync(file.fileno())
        equal(errno_of(lambda: write(POD_A / "large", 80)), errno.EDQUOT)
        expanded = call("ControllerExpandVolume", volume_id=ID, **size(200))
        equal((expanded.capacity_bytes, expanded.node_expansion_required), (200 * MIB, False))
        wait_for("the new size", lambda: stats(plugin).usage[0].total == 200 * MIB)
        wait_for("room", lambda: errno_of(lambda: write(POD_A / "more", 10)) is None)
        wait_for("the usage", lambda: stats(plugin).usage[0].used >= 10 * MIB)
        file.write(b" after")
        os.fsync(file.fileno())
    equal((POD_B / "open").read_text(), "before after")
    tear_down(call)
    equal(listed(plugin), [])


def deletion() -> None:
    """Each directory is in a bucket of its own, so a kill can leave its name behind for the next call to find."""
    plugin = Plugin("--host-pid=1")
    plugin.call("CreateVolume", **CREATE)
    plugin.call("NodeStageVolume", **STAGE)
    for n in range(300):
        (STAGING / str(n)).mkdir()
        # Without a pause they would stay in their parent's bucket.
        time.sleep(0.03)
    # More than one page of a listing.
    for n in range(600):
        (STAGING / f"0/{n:0255}").touch()
    plugin.call("NodeUnstageVolume", **UNSTAGE)
    top = next(Path(path) for brick in WORK.glob("brick?") for path, _, names in os.walk(brick) if {"298", "299"} <= set(names))

    def names_left() -> int:
        try:
            return len(os.listdir(top))
        except FileNotFoundError:
            return 0

    kills = 0
    while kills < 20 and (before := names_left()) > 5:
        sent = plugin.send("DeleteVolume", volume_id=ID)
        # `wait_for` polls too slowly. The call's deadline ends this loop.
        while not sent.done() and names_left() > before - 5:
            time.sleep(0.001)
        plugin.restart()
        assert sent.code().name in ["OK", "UNAVAILABLE"], sent.exception()
        kills += sent.code().name != "OK"
    assert kills > 0, "no deletion was interrupted"
    plugin.call("DeleteVolume", volume_id=ID)
    assert not is_on_a_brick("pvc-1") and not top.exists()


def survival() -> None:
    plugin = Plugin("--host-pid=1")
    for rpc, fields in [("CreateVolume", CREATE), ("NodeStageVolume", STAGE), ("NodePublishVolume", PUBLISH)]:
        plugin.call(rpc, **fields)
    file = os.open(POD_A / "open", os.O_CREAT | os.O_WRONLY | os.O_SYNC)
    os.write(file, b"1")

    # Another image.
    plugin.command[0] = shutil.copy(BRICKRAFT, WORK / "brickraft")
    with open(plugin.command[0], "ab") as program:
        program.write(b"new")
    plugin.restart()
    wait_for("the upgrade", lambda: not (STATE / "upgrade-pending").exists())
    equal(os.stat(f"/proc/{mount_processes()[-1]}/exe").st_size, os.stat(plugin.command[0]).st_size)
    os.write(file, b"2")

    os.kill(mount_processes()[-1], signal.SIGKILL)
    os.write(file, b"3")
    os.close(file)
    wait_for("a normal condition", lambda: not stats(plugin).volume_condition.abnormal)

    # A mount whose servers are away is reported, and not replaced.
    processes = mount_processes()
    brickraft("volume", "stop", "rep")
    wait_for("an abnormal condition", lambda: stats(plugin).volume_condition.abnormal)
    plugin.call("NodeStageVolume", **STAGE)
    equal((mount_processes(), mount_count()), (processes, 2))
    wait_for("the mount's log", lambda: re.search(f"^{ID}: .*was stopped", (WORK / "csi.log").read_text(), re.M))
    plugin.restart()
    brickraft("volume", "start", "rep")
    wait_for("the rest of that log", lambda: stats(plugin) and "started again" in (WORK / "csi.log").read_text())
    equal((WORK / "csi.log").read_text().count("was stopped"), 1)

    # A dead one is replaced for the next pod.
    for pid in mount_processes():
        errno_of(lambda: os.kill(pid, signal.SIGKILL))
    wait_for("a dead mount", lambda: not mount_processes() and stats(plugin).volume_condition.abnormal)
    plugin.call("NodePublishVolume", **STAGE, target_path=POD_B)
    equal((POD_B / "open").read_text(), "123")
    tear_down(plugin.call)


def expect(plugin: Plugin, rpc: str, valid: dict, **changes_by_code: list[dict]) -> None:
    """Sends a valid request with each of the changes."""
    for code, changes in changes_by_code.items():
        for change in changes:
            equal((rpc, change, plugin.code(rpc, **valid | change)), (rpc, change, code))


def without(*fields: str) -> list[dict]:
    return [{field: None} for field in fields]


BLOCK = {"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
UNKNOWN = [{"volume_id": text} for text in ["fake-vol-id", "rep/csi/absent", "rep/csi/..", "rep/csi/pvc-1/..", "rep/csi/"]]


def controller_codes(plugin: Plugin) -> None:
    equal(listed(plugin), [])
    expect(plugin, "DeleteVolume", {}, OK=UNKNOWN)
    invalid = [size(-1), {"volume_capabilities": [BLOCK]}, {"parameters": {"volume": "other"}}, {"parameters": {"volumen": "rep"}}]
    expect(
        plugin,
        "CreateVolume",
        CREATE,
        OK=[{}, size(4), {"parameters": {"volume": "rep", "csi.storage.k8s.io/pvc/name": "x"}}],
        INVALID_ARGUMENT=without("name", "volume_capabilities") + invalid,
        ALREADY_EXISTS=[size(16), {"capacity_range": {"limit_bytes": MIB}}],
        OUT_OF_RANGE=[size((1 << 42) + 1)],
    )
    equal(plugin.channel.unary_unary("/csi.v1.Controller/ControllerModifyVolume").future(b"").code().name, "UNIMPLEMENTED")
    expand, shrink = {"volume_id": ID, **size(4)}, {"capacity_range": {"limit_bytes": MIB}}
    expect(plugin, "ControllerExpandVolume", expand, INVALID_ARGUMENT=without(*expand), NOT_FOUND=UNKNOWN, OUT_OF_RANGE=[shrink])
    equal(plugin.call("ControllerExpandVolume", **expand).capacity_bytes, 8 * MIB)
    not_ours = [{}, {"volume_id": "rep"}, {"volume_id": "rep/csi"}]
    expect(plugin, "DeleteVolume", {}, OK=UNKNOWN, INVALID_ARGUMENT=not_ours, FAILED_PRECONDITION=[{"volume_id": "other/csi/x"}])
    validate = {"volume_id": ID, "volume_capabilities": [capability()]}
    expect(plugin, "ValidateVolumeCapabilities", validate, INVALID_ARGUMENT=without(*validate), NOT_FOUND=UNKNOWN)
    assert plugin.call("ValidateVolumeCapabilities", **validate).confirmed.volume_capabilities
    assert not plugin.call("ValidateVolumeCapabilities", volume_id=ID, volume_capabilities=[BLOCK]).HasField("confirmed")
    assert plugin.call("GetCapacity").available_capacity > 0

    creations = [plugin.send("CreateVolume", name=name, volume_capabilities=[capability()]) for name in ["n" * 128, "../é /", ".."]]
    ids = sorted([ID] + [creation.result().volume.volume_id for creation in creations])
    assert all(len(text) <= 128 for text in ids)
    equal(listed(plugin, max_entries=2), ids[:2])
    token = plugin.call("ListVolumes", max_entries=2).next_token
    plugin.call("DeleteVolume", volume_id=ids[1])
    equal(listed(plugin, starting_token=token), ids[2:])
    expect(plugin, "ListVolumes", {}, ABORTED=[{"starting_token": "invalid-token"}], INVALID_ARGUMENT=[{"max_entries": -1}])


def node_codes(plugin: Plugin) -> None:
    def option(text: str) -> dict:
        return {"volume_capability": capability(mount_flags=[text])}

    expect(plugin, "NodePublishVolume", PUBLISH, FAILED_PRECONDITION=[{}, {"staging_target_path": None}])
    invalid = without(*STAGE) + [option("nonsense"), option("ro,bg"), {"staging_target_path": "relative"}]
    others = [option("ro"), {"volume_id": "rep/csi"}]
    expect(plugin, "NodeStageVolume", STAGE, INVALID_ARGUMENT=invalid, NOT_FOUND=UNKNOWN, OK=[{}], ALREADY_EXISTS=others)
    expect(
        plugin,
        "NodePublishVolume",
        PUBLISH | {"volume_capability": capability("SINGLE_NODE_SINGLE_WRITER")},
        INVALID_ARGUMENT=without("volume_id", "target_path", "volume_capability") + [{"target_path": WORK / "hosts"}],
        OK=[{}, {}],
        ALREADY_EXISTS=[{"readonly": True}],
        FAILED_PRECONDITION=[{"target_path": POD_B}],
    )
    query = {"volume_id": ID, "volume_path": POD_A}
    expect(plugin, "NodeGetVolumeStats", query, INVALID_ARGUMENT=without(*query), NOT_FOUND=UNKNOWN + [{"volume_path": "some/path"}])
    for rpc, valid in [("NodeUnpublishVolume", {"volume_id": ID, "target_path": POD_A}), ("NodeUnstageVolume", UNSTAGE)]:
        expect(plugin, rpc, valid, INVALID_ARGUMENT=without(*valid), OK=UNKNOWN)
    equal(mount_count(), 2)


def codes() -> None:
    plugin = Plugin()
    for flags, reason in [
        (COMMAND[1:], "already in use"),
        (["--volume=h1:rep", "--endpoint=tcp://127.0.0.1:9"], "must be a Unix socket"),
        (["--volume=h1:rep/sub"], "whole volumes"),
        (["--volume=h1:rep", "--host-pid=1"], "hostPID"),
    ]:
        refused = subprocess.run([BRICKRAFT, "csi", *flags], capture_output=True, text=True, timeout=PATIENCE)
        assert refused.returncode == 1 and reason in refused.stderr, refused
    for block in [b"\x3f", b"\xff\xff\xff\xff\xff\xff", b"\x40\x85x", b"\x80"]:
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(SOCKET))
            client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, len(block), 1, 4, 0, 0, 0, 1]) + block)
            client.makefile("rb").read()
    equal(SOCKET.stat().st_mode & 0o777, 0o600)
    equal((plugin.call("GetPluginInfo").name, plugin.call("NodeGetInfo").node_id), ("brickraft.csi", "h1"))
    equal([(c.service.type, c.volume_expansion.type) for c in plugin.call("GetPluginCapabilities").capabilities], [(1, 0), (0, 1)])
    equal([c.rpc.type for c in plugin.call("ControllerGetCapabilities").capabilities], [1, 3, 4, 5, 6, 7, 9, 13])
    equal([c.rpc.type for c in plugin.call("NodeGetCapabilities").capabilities], [1, 2, 4, 5])
    controller_codes(plugin)
    node_codes(plugin)
    tear_down(plugin.call)
    plugin.process.terminate()
    equal(plugin.process.wait(PATIENCE), 0)
    assert "panicked" not in (WORK / "csi.log").read_text()


def secret(name: str, *flags: str) -> dict:
    brickraft("credential", "create", name, *flags)
    return {"secrets": {"credential": (WORK / f"{name}.credential").read_text()}}


def credentials() -> None:
    brickraft("cluster", "secure")
    brickraft("volume", "set", "rep", "client.ssl", "on")
    controller, node = secret("controller"), secret("node", "--read-only")
    plugin = Plugin("--host-pid=1")
    malformed = [{"secrets": {"credential": "PRIVATE"}}, {"secrets": {"password": "PRIVATE"}}]
    expect(plugin, "CreateVolume", CREATE, INVALID_ARGUMENT=malformed, UNAVAILABLE=[node], OK=[controller, controller | {"name": "pvc-2"}])
    own, foreign = secret("own", f"--directory={ID}"), secret("foreign", "--directory=rep/csi/pvc-2")
    expect(plugin, "NodeStageVolume", STAGE, UNAVAILABLE=[{}, foreign], OK=[own])
    write(STAGING / "file", 1)
    equal([path.stat().st_mode & 0o777 for path in STATE.rglob("credential")], [0o600])
    plugin.call("NodeUnstageVolume", **UNSTAGE)
    expect(plugin, "DeleteVolume", {"volume_id": ID}, UNAVAILABLE=[node])
    plugin.call("NodeStageVolume", **STAGE, **node)
    equal(os.listdir(STAGING), ["file"])
    tear_down(plugin.call, **controller)
    assert "PRIVATE" not in (WORK / "csi.log").read_text()

    # The controller as in the manifests: without privileges, and with a credential of its own.
    for path in [WORK, SOCKET, WORK / "controller.credential"]:
        os.chown(path, 65534, 65534)
    as_nobody = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
    plugin.command = [*as_nobody, shutil.copy(BRICKRAFT, WORK), *COMMAND, "--credential=controller.credential"]
    plugin.restart()
    plugin.call("CreateVolume", **CREATE)
    plugin.call("DeleteVolume", volume_id="rep/csi/pvc-2")
    equal(listed(plugin), [ID])


if __name__ == "__main__":
    main(globals())

"""What pods may expect of their claims: through outages, hung servers, new credentials, and on several nodes."""

import ctypes
import errno
import os
import re
import shutil
import signal
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from csi import CREATE, ID, POD_A, POD_B, PUBLISH, STAGE, STAGING, capability, mount_processes, processes_with, secret, stats, write
from machine import BRICKRAFT, WORK, brickraft, equal, errno_of, main, run, spawn, succeeds, wait_for
from plugin import COMMAND, KUBELET, STATE, Plugin


def publish(plugin: Plugin, **fields: Any) -> None:
    plugin.call("NodeStageVolume", **STAGE | fields)
    plugin.call("NodePublishVolume", **PUBLISH | fields)


def node(name: str, *prefix: str) -> Plugin:
    """A driver with its own socket and state."""
    path = WORK / f"{name}.sock"
    flags = [f"--endpoint={path}", "--volume=h1:rep", f"--state-dir={WORK / name}", f"--node-id={name}"]
    return Plugin(*flags, command=[*prefix, BRICKRAFT, "csi"], socket=path)


def namespace(kind: str) -> int:
    """A process in a new namespace."""
    pid = spawn("namespace", "unshare", f"--{kind}", "sleep", "infinity").pid
    wait_for("the namespace", lambda: Path(f"/proc/{pid}/comm").read_text() == "sleep\n")
    return pid


def newer_program() -> Path:
    program = Path(shutil.copy(BRICKRAFT, WORK / "newer"))
    with open(program, "ab") as file:
        file.write(b"new")
    return program


def nested_mounts() -> None:
    """Names expire at once and attributes do not, so the first request that meets an outage is a lookup."""
    plugin = Plugin()
    plugin.call("CreateVolume", **CREATE)
    publish(plugin, volume_capability=capability(mount_flags=["op-timeout=1,entry-timeout=0"]))
    (WORK / "second").mkdir()
    wait_for("the claim", lambda: succeeds("sh", "-ec", f"cd {POD_A}; mkdir -p dir deep/dir; touch file plain; sync ."))
    points = {POD_A / "dir": "second", POD_A / "deep/dir": "second", POD_A / "file": "hosts"}
    for point, source in points.items():
        wait_for("the nested mount", lambda: succeeds("mount", "--bind", WORK / source, point))
    server = processes_with("--data-dir")[0]

    def use_until_it_fails(path: Path) -> int:
        while not (error := errno_of(path.stat)):
            pass
        return error

    for _ in range(3):
        with ThreadPoolExecutor(4) as pool:
            errors = pool.map(use_until_it_fails, [*points, POD_A / "plain"])
            time.sleep(0.2)
            os.kill(server, signal.SIGSTOP)
            equal(set(errors), {errno.ENOTCONN})
        os.kill(server, signal.SIGCONT)
        wait_for("the end of the outage", lambda: succeeds("sync", *points, POD_A / "plain"))
        equal([point for point in points if f" {point} " not in Path("/proc/self/mounts").read_text()], [])


def rotation() -> None:
    brickraft("cluster", "secure")
    brickraft("volume", "set", "rep", "client.ssl", "on")
    secrets = {name: secret(name) for name in "abcde"}
    plugin = Plugin("--host-pid=1", f"--credential={shutil.copy('a.credential', 'own')}")
    plugin.call("CreateVolume", **CREATE)
    publish(plugin, **secrets["a"])
    saved = next(STATE.rglob("credential"))
    pod = spawn("pod", "sh", "-ec", f"cd {POD_A}; exec 3>open; while :; do echo >&3; echo >new; mv new old; sync open old; done")

    def revoke(old: str, new: str) -> None:
        wait_for("the new credential", lambda: saved.read_text() == secrets[new]["secrets"]["credential"])
        brickraft("credential", "revoke", old)
        size = (POD_A / "open").stat().st_size
        wait_for("the pod's writes", lambda: pod.poll() is not None or (POD_A / "open").stat().st_size > size + 5)
        equal(pod.poll(), None)

    # The driver's file changes: to nonsense, to a credential, and while no driver runs.
    Path("own").write_text("nonsense")
    wait_for("a warning", lambda: "keep their credentials" in (WORK / "csi.log").read_text())
    shutil.copy("b.credential", "own")
    revoke("a", "b")
    plugin.kill()
    shutil.copy("c.credential", "own")
    plugin.start()
    revoke("b", "c")

    # A new pod brings one. A revoked one does not replace it.
    plugin.call("NodePublishVolume", **STAGE, target_path=POD_B, **secrets["d"])
    equal(plugin.code("NodePublishVolume", **PUBLISH, **secrets["a"]), "UNAVAILABLE")
    revoke("c", "d")

    # The old one is revoked too early.
    brickraft("credential", "revoke", "d")
    wait_for("the pod's failure", pod.poll)
    plugin.call("NodePublishVolume", **PUBLISH, **secrets["e"])
    wait_for("the mount's recovery", lambda: errno_of(lambda: write(POD_A / "after", 1)) is None)


def single_writer() -> None:
    pid = namespace("net")
    inside = ["nsenter", f"--net=/proc/{pid}/ns/net"]
    run("ip", "-batch", "-", stdin=f"link add cable up type veth peer name eth0 netns {pid}\nroute add 192.0.2.11 dev cable")
    run(*inside, "ip", "-batch", "-", stdin="link set eth0 up\naddress add 192.0.2.11/24 dev eth0")
    first, second, there = node("first", *inside), node("second"), KUBELET / "second"
    once = {"volume_capability": capability("SINGLE_NODE_MULTI_WRITER", mount_flags=["op-timeout=6"])}
    on_second = STAGE | once | {"staging_target_path": there}
    shared = second.call("CreateVolume", **CREATE).volume.volume_context
    publish(first, **once)

    # The right to write survives the mount's process. Readers, and claims that are ReadWriteMany too, do not need it.
    file = os.open(POD_A / "file", os.O_CREAT | os.O_WRONLY)
    os.fsync(file)
    os.kill(mount_processes()[-1], signal.SIGKILL)
    os.fsync(file)
    refusal = second.send("NodeStageVolume", **on_second)
    assert refusal.code().name == "FAILED_PRECONDITION" and "in use by first" in refusal.details(), refusal
    for change in [{"volume_context": shared}, {"volume_capability": capability("SINGLE_NODE_WRITER", mount_flags=["ro"])}]:
        second.call("NodeStageVolume", **on_second | change)
        second.call("NodeUnstageVolume", volume_id=ID, staging_target_path=there)

    # The first node is cut off while it writes, and comes back after the second has taken over.
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(wait_for, "an error", lambda: errno_of(lambda: os.pwrite(file, b"first", 0)))
        wait_for("a write", lambda: os.fstat(file).st_size)
        run(*inside, "ip", "link", "set", "eth0", "down")
        second.call("NodeStageVolume", **on_second)
        (there / "file").write_text("second")
        run("sync", there / "file")
        run(*inside, "ip", "link", "set", "eth0", "up")
        writing.result()
    assert errno_of(lambda: os.pwrite(file, b"first", 0) and os.fsync(file))
    wait_for("the end of the evicted mount", lambda: not mount_processes())
    assert stats(first).volume_condition.abnormal
    equal(first.code("NodePublishVolume", **STAGE | once, target_path=POD_B), "FAILED_PRECONDITION")

    # An orderly move evicts nobody.
    second.call("NodeUnstageVolume", volume_id=ID, staging_target_path=there)
    first.call("NodePublishVolume", **STAGE | once, target_path=POD_B)
    equal(((POD_B / "file").read_text(), (WORK / "server.log").read_text().count("evicted a single")), ("second", 1))

    # A deletion evicts too. The bricks shut the mount out without its help.
    log = open(WORK / "server.log")
    log.read()
    for pid in mount_processes():
        os.kill(pid, signal.SIGSTOP)
    second.call("DeleteVolume", volume_id=ID)
    assert "disconnecting a mount: Volume rep: another mount has replaced" in log.read()


def hangs() -> None:
    """The first server accepts connections and never answers. Each wait for it would take a minute."""
    with socket.create_server(("127.0.0.1", 9), backlog=1000):
        plugin = Plugin("--host-pid=1")
        other = STAGE | {"volume_id": "rep/csi/pvc-2", "staging_target_path": KUBELET / "other"}
        for name in ["pvc-1", "pvc-2"]:
            plugin.call("CreateVolume", **CREATE | {"name": name})
        publish(plugin)
        plugin.call("NodeStageVolume", **other)
        process = Path(f"/proc/{mount_processes(KUBELET / 'other')[-1]}")

        # A mount hangs. The other one is upgraded, and the hung one's pod can end while its statistics are being read.
        for pid in mount_processes():
            os.kill(pid, signal.SIGSTOP)
        plugin.command[0] = newer_program()
        plugin.restart()
        wait_for("the upgrade", lambda: (process / "exe").samefile(STATE / "brickraft"))
        assert "still runs the old program" not in (WORK / "csi.log").read_text()
        probe = plugin.send("NodeGetVolumeStats", volume_id=ID, volume_path=POD_A)
        wait_for("the probe", lambda: processes_with("--probe"))
        plugin.call("NodeUnpublishVolume", volume_id=ID, target_path=POD_A)

        # Its process lingers after the unmount, and another claim is mounted meanwhile.
        probe.cancel()
        plugin.restart()
        wait_for("the unmount", lambda: succeeds("umount", "-ci", STAGING))
        plugin.call("NodeUnstageVolume", volume_id=other["volume_id"], staging_target_path=other["staging_target_path"])
        plugin.call("NodeStageVolume", **other)


def user_namespace() -> None:
    plugin, pid = Plugin(), namespace("user")
    plugin.call("CreateVolume", **CREATE)
    publish(plugin)
    for name in ["uid_map", "gid_map"]:
        Path(f"/proc/{pid}/{name}").write_text("0 65536 65536")
    open_tree, move_mount, mount_setattr, cwd, clone, empty_path, from_descriptor, idmap = 428, 429, 442, -100, 1, 0x1000, 4, 0x100000
    syscall = ctypes.CDLL(None).syscall
    tree = syscall(open_tree, cwd, bytes(POD_A), clone)
    attributes = struct.pack("4Q", idmap, 0, 0, os.open(f"/proc/{pid}/ns/user", os.O_RDONLY))
    is_mapped = syscall(mount_setattr, tree, b"", empty_path, attributes, ctypes.c_size_t(len(attributes))) == 0
    equal(is_mapped, [int(number) for number in re.findall(r"\d+", os.uname().release)[:2]] >= [6, 12])
    POD_B.mkdir()
    equal(syscall(move_mount, tree, b"", cwd, bytes(POD_B), from_descriptor), 0)
    (WORK / "other").mkdir()
    brickraft("mount", f"h1:/{ID}", WORK / "other")

    # A pod in a user namespace has the same rights and leaves the same owners as one without.
    user = ["setpriv", "--reuid=1000", "--regid=1000", "--groups=2000"]
    for pod, enter in [(POD_A, []), (POD_B, ["nsenter", "--user", f"--target={pid}"])][: 1 + is_mapped]:
        seen = WORK / "other" / pod.name
        run("env", f"--chdir={pod}", *enter, "sh", "-ec", f"mkdir -m 777 {pod.name}; touch {pod.name}/root {pod.name}/given; chmod 775 .")
        shell = ["env", f"--chdir={pod / pod.name}", *enter, *user, "sh", "-ec"]
        os.chown(seen / "given", 1000, 1000)
        run(*shell, "echo >own; chmod 4755 own; echo >>own; stat given; chgrp 2000 given; chmod 2640 given")
        found = {path.name: (path.stat().st_uid, path.stat().st_gid, path.stat().st_mode & 0o7777) for path in seen.iterdir()}
        equal(found, {"root": (0, 0, 0o644), "own": (1000, 1000, 0o755), "given": (1000, 2000, 0o2640)})
        os.chown(seen / "own", 7, 7)
        equal([script for script in ["echo >>root", "chmod 666 own", "chgrp 3000 given"] if succeeds(*shell, script)], [])


def linked_directories() -> None:
    """In the container a hostPath volume is a directory, whatever it is on the host."""
    lib, disk = WORK / "lib", WORK / "disk"
    lib.mkdir()
    script = f"mount -t tmpfs none {lib}; "
    for name in ["kubelet", "state"]:
        run("mount", "--mkdir", "--make-shared", "-t", "tmpfs", "none", disk / name)
        (lib / name).symlink_to(disk / name)
        script += f"mount --mkdir --rbind {disk / name} {lib / name}; "
    (WORK / "dns").write_text("nameserver 127.0.0.1\nsearch a.svc.cluster.local svc.cluster.local\n")
    script += f'mount -t tmpfs none {disk}; mount --bind dns /etc/resolv.conf; exec "$@"'
    plugin = Plugin("--host-pid=1", f"--state-dir={lib}/state", command=["sh", "-ec", script, "sh", BRICKRAFT, *COMMAND[:-1]])
    plugin.call("CreateVolume", **CREATE)
    plugin.call("NodeStageVolume", **STAGE | {"staging_target_path": lib / "kubelet/claim"})
    plugin.command[4] = newer_program()
    plugin.restart()
    wait_for("the upgrade", lambda: not (disk / "state/upgrade-pending").exists())
    process = Path("/proc", str(mount_processes(disk / "kubelet/claim")[-1]))
    assert (process / "exe").samefile(disk / "state/brickraft")
    assert f"BRICKRAFT_RESOLVER_ROOT={lib}/state/resolver\0" in (process / "environ").read_text()
    equal((lib / "state/resolver/etc/resolv.conf").read_text(), (WORK / "dns").read_text())
    plugin.call("NodeUnstageVolume", volume_id=ID, staging_target_path=lib / "kubelet/claim")
    assert not (process / "exe").exists()


main(globals())

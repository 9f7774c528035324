"""The fallbacks for what an older kernel lacks, or a container forbids. kernels.rs runs `debian_12` in the guest of guest.py."""

import ctypes
import errno
import json
import mmap
import os
import re
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import machine
from machine import BRICKRAFT, REPOSITORY, WORK, brickraft, equal, errno_of, main, refused, run, start_server, wait_for

A, B, UNION = WORK / "a", WORK / "b", WORK / "union"
DATA = os.urandom(300_000)


def mount(point: Path) -> None:
    point.mkdir(exist_ok=True)
    brickraft("mount", "h1:rep", point)


def write(path: Path) -> None:
    with open(path, "wb") as file:
        file.write(DATA)
        file.flush()
        os.fsync(file.fileno())


def script(name: str, *words: object) -> list[str]:
    return run(sys.executable, REPOSITORY / "tests/fuse" / name, *words).splitlines()


def doctor() -> dict[str, dict]:
    report = subprocess.run([BRICKRAFT, "--json", "doctor"], stdout=subprocess.PIPE).stdout
    return {check["what"]: check for check in json.loads(report)["checks"]}


def volume() -> None:
    mount(A)
    write(A / "file")
    mount(B)
    assert (B / "file").read_bytes() == DATA


def semantics() -> None:
    """Locks, set-id bits, unnamed files and holes are as on this kernel's ext4."""
    answers = []
    for top in [WORK / "compared", A / "compared"]:
        top.mkdir()
        answers.append(script("like_local.py", "compare", top))
    differences = [pair for pair in zip(*answers, strict=True) if pair[0] != pair[1]]
    assert answers[0] and not differences, differences


def coherence() -> None:
    script("kernel_cache.py", A, B, "open_files", "working_directory", "names_and_attributes", "acls", "racing_appends")


def appends() -> None:
    """Records from two mounts stay whole, although most of them cross a page boundary."""
    records = [letter * 3000 + b"\n" for letter in [b"a", b"b"]]
    for mode in ["ab", "a+b"]:
        with open(A / mode, mode, buffering=0) as a, open(B / mode, mode, buffering=0) as b, ThreadPoolExecutor() as pool:
            list(pool.map(lambda file, record: [file.write(record) for _ in range(40)], [a, b], records))
        for point in [A, B]:
            lines = (point / mode).read_bytes().splitlines(keepends=True)
            equal((mode, [lines.count(record) for record in records]), (mode, [40, 40]))


def remount() -> None:
    with open(A / "file", "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as mapped:
        file.write(b"before")
        mapped[100:103] = b"map"
        brickraft("remount", A)
        file.write(b" after")
        mapped.flush()
    assert (B / "file").read_bytes() == b"before after" + DATA[12:100] + b"map" + DATA[103:]


def union() -> None:
    """The branches are on ext4, on tmpfs and on the volume."""
    upper, lower, added = WORK / "upper", Path("/run/lower"), WORK / "added"
    for directory in [UNION, upper, lower, added, A / "branch"]:
        directory.mkdir()
    for path in [lower / "changed", lower / "removed", A / "branch/remote", added / "new"]:
        write(path)
    brickraft("union", UNION, "-o", f"br={upper}=rw:{lower}=ro:h1:rep/branch=ro,passthrough,sync-umount")
    with open(UNION / "changed", "ab") as file:
        file.write(b"more")
    (UNION / "removed").unlink()
    (UNION / "remote").rename(UNION / "renamed")
    equal(sorted(os.listdir(UNION)), ["changed", "renamed"])
    assert not (UNION / "direct").exists() and not (UNION / "new").exists()
    (lower / "direct").touch()
    wait_for("a change in a branch", (UNION / "direct").exists)
    brickraft("union", UNION, "-o", f"remount,append:{added}=ro")
    assert (UNION / "new").read_bytes() == DATA
    run("umount", UNION)
    assert [path.read_bytes() for path in [upper / "changed", lower / "changed", upper / "renamed"]] == [DATA + b"more", DATA, DATA]


def claim() -> None:
    from plugin import KUBELET, Plugin

    plugin, pod = Plugin("--host-pid=1"), KUBELET / "pod"
    capability = {"mount": {}, "access_mode": {"mode": "MULTI_NODE_MULTI_WRITER"}}
    created = plugin.call("CreateVolume", name="claim", volume_capabilities=[capability], capacity_range={"required_bytes": 64 << 20})
    named = {"volume_id": created.volume.volume_id}
    staged = named | {"staging_target_path": KUBELET / "staged"}
    plugin.call("NodeStageVolume", **staged, volume_capability=capability)
    plugin.call("NodePublishVolume", **staged, volume_capability=capability, target_path=pod)
    write(pod / "file")
    assert (A / "csi/claim/file").read_bytes() == DATA
    plugin.call("NodeUnpublishVolume", **named, target_path=pod)
    plugin.call("NodeUnstageVolume", **staged)
    plugin.call("DeleteVolume", **named)
    assert not (A / "csi/claim").exists()


def missing_features() -> None:
    """An option that promises more than the kernel can give is refused, and `doctor` names the version."""
    checks, point = doctor(), WORK / "refused"
    point.mkdir()
    for option, what, version in [("supervise", "Supervised mounts", "Linux 6.9"), ("io_uring", "FUSE over io_uring", "Linux 6.14")]:
        refused(version, BRICKRAFT, "mount", "h1:rep", point, "-o", option)
        assert not os.path.ismount(point) and version in checks[what]["found"], checks[what]
    equal(checks["io_uring"]["severity"], "note")
    with open(A / "file", "a+b") as file:
        equal([errno_of(lambda: mmap.mmap(file.fileno(), 0, how)) for how in [mmap.MAP_SHARED, mmap.MAP_PRIVATE]], [errno.ENODEV, None])


def debian_12() -> None:
    assert os.uname().release.startswith("6.1."), f"apt offers Linux {os.uname().release}; this test needs Debian 12's sources"
    # Emulation is that much slower.
    machine.PATIENCE *= 10
    start_server()
    for step in [volume, semantics, coherence, appends, remount, union, claim, missing_features]:
        print(step.__name__, flush=True)
        step()


def restrict_system_calls() -> None:
    """Like a container's seccomp profile: io_uring (425 to 427) and the calls that are newer than Linux 5.11 (from 442) get EPERM."""
    load_number, jump_if_at_least, answer, allow, fail = 0x20, 0x35, 0x06, 0x7FFF_0000, 0x5_0000
    jumps = [(jump_if_at_least, 3, 0, 442), (jump_if_at_least, 1, 0, 428), (jump_if_at_least, 1, 0, 425)]
    program = [(load_number, 0, 0, 0), *jumps, (answer, 0, 0, allow), (answer, 0, 0, fail | errno.EPERM)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    set_seccomp, mode_filter = 22, 2
    equal(ctypes.CDLL(None).prctl(set_seccomp, mode_filter, struct.pack("HP", len(program), ctypes.addressof(code)), 0, 0), 0)


def scrub() -> None:
    """The background scrub reads what a mount has written."""
    brickraft("volume", "set", "rep", "features.scrub-freq", "minute")
    counters = lambda: re.findall(r"^brickraft_brick_scrub_bytes_total\S* (\d+)", run("curl", "-s", "127.0.0.1:2379/metrics"), re.M)
    wait_for("the scrub", lambda: sum(map(int, counters())) >= len(DATA))


def without_io_uring() -> None:
    restrict_system_calls()
    start_server()
    equal(doctor()["io_uring"]["severity"], "degraded")
    for step in [volume, appends, remount, union, scrub]:
        step()


if __name__ == "__main__":
    main(globals(), setup=lambda: None)

"""Volumes that Debian's GlusterFS has written, moved to three of our servers and back."""

import hashlib
import json
import os
import re
import shutil
import signal
import stat
import subprocess
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Callable, Iterator

from machine import BRICKRAFT, IS_SOAK, WORK, brickraft, end, equal, main, refused, run, spawn, succeeds, wait_for

HOSTS = [f"192.0.2.{n}" for n in [11, 12, 13]]
DISK, MOUNT = WORK / "disk", WORK / "mnt"
MIGRATE = [BRICKRAFT, "--mode=script", "migrate", "gluster", "v"]
MIB = 1 << 20


def setup() -> None:
    for host in HOSTS:
        run("ip", "address", "add", f"{host}/24", "dev", "lo")
    run("mount", "--mkdir", "-t", "tmpfs", "none", "/var/lib/glusterd")
    run("mkdir", "/var/log/glusterfs", "/run/gluster", DISK, MOUNT)
    os.environ["BRICKRAFT_SERVER"] = HOSTS[2]


def gluster(*words: object) -> str:
    return run("gluster", "--mode=script", *words)


@contextmanager
def glusterd() -> Iterator[None]:
    """It owns all three addresses. The volume is stopped at the end."""
    daemon = spawn("glusterd", "glusterd", "--no-daemon")
    wait_for("glusterd", lambda: succeeds("gluster", "volume", "list"))
    yield
    succeeds("gluster", "--mode=script", "volume", "stop", "v")
    end(daemon)


def create(file_system: str, kind: str, bricks: int, *options: str) -> None:
    run("truncate", "--size=4G", "/run/disk")
    run(f"mkfs.{file_system}", "-q", "/run/disk")
    run("mount", "/run/disk", DISK)
    gluster("volume", "create", "v", *kind.split(), *[f"{HOSTS[n % 3]}:{DISK}/b-{n}" for n in range(bricks)], "force")
    if "replica" in kind:
        gluster("volume", "set", "v", "cluster.self-heal-daemon", "off", *options)
    gluster("volume", "start", "v")


def brick_pids() -> list[int]:
    """-1 for a brick that is not ready."""
    bricks = re.findall(r"<path>/.*?<status>(\d).*?<pid>(.*?)<", gluster("--xml", "volume", "status", "v"), re.DOTALL)
    return [int(pid) if status == "1" else -1 for status, pid in bricks]


@contextmanager
def gluster_mount(*down: int, options: str = "acl") -> Iterator[None]:
    """Starts the volume, and mounts it while the bricks `down` are dead."""
    if "Status: Started" not in gluster("volume", "info", "v"):
        gluster("volume", "start", "v")
    elif any(pid == -1 and n not in down for n, pid in enumerate(brick_pids())):
        gluster("volume", "start", "v", "force")
    wait_for("the bricks", lambda: all(pid != -1 or n in down for n, pid in enumerate(brick_pids())))
    pids = brick_pids()
    for pid in [pids[n] for n in down if pids[n] > 0]:
        os.kill(pid, signal.SIGKILL)
    wait_for("their end", lambda: brick_pids().count(-1) == len(down))
    run("mount", "-t", "glusterfs", "-o", options, f"{HOSTS[0]}:v", MOUNT)
    clients = [MOUNT / f".meta/graphs/active/v-client-{n}/private" for n in range(len(pids)) if n not in down]
    wait_for("the connections", lambda: all("connected = 1" in client.read_text() for client in clients))
    yield
    run("umount", MOUNT)


@contextmanager
def pool() -> Iterator[None]:
    """Our servers. They are killed at the end."""
    servers = []
    for host in HOSTS:
        ports = {"listen-client": 2379, "advertise-client": 2379, "listen-peer": 2380, "initial-advertise-peer": 2380}
        flags = [f"--{name}-urls=http://{host}:{port}" for name, port in ports.items()]
        flags += [f"--listen-brick-addr={host}:24007", "--initial-cluster=" + ",".join(f"{h}=http://{h}:2380" for h in HOSTS)]
        servers.append(spawn(host, BRICKRAFT, "server", f"--name={host}", f"--data-dir=/run/{host}", *flags))
    listed = [BRICKRAFT, "pool", "list"]
    wait_for("the pool", lambda: subprocess.run(listed, capture_output=True).stdout.count(b"Connected") == 3)
    yield
    for server in servers:
        end(server, signal.SIGKILL)


def in_sync() -> None:
    def bricks() -> list[dict]:
        return json.loads(brickraft("--json", "volume", "status", "v"))[0]["bricks"]

    wait_for("all bricks", lambda: all(brick["online"] and brick["state"] in ["primary", "in sync"] for brick in bricks()))


@contextmanager
def our_mount(on: Path = MOUNT) -> Iterator[None]:
    brickraft("volume", "start", "v", "force")
    in_sync()
    on.mkdir(exist_ok=True)
    brickraft("mount", f"{HOSTS[0]}:v", on, "-o", "acl")
    yield
    run("sync", "--file-system", on)
    run("umount", on)
    in_sync()


def describe(root: Path, skip: str = "") -> dict:
    """Everything that a migration must keep."""

    def read(path: str) -> tuple[int, tuple]:
        s, content = os.lstat(path), ""
        if stat.S_ISLNK(s.st_mode):
            return s.st_ino, (s.st_uid, s.st_gid, s.st_mtime_ns, os.readlink(path))
        if stat.S_ISREG(s.st_mode) and s.st_size:
            content = hashlib.md5(Path(path).read_bytes()).hexdigest()
        xattrs = {name: os.getxattr(path, name) for name in os.listxattr(path) if not name.startswith(("trusted.SGI_", "trusted.brickraft."))}
        is_sparse = s.st_size > MIB and s.st_blocks * 512 < s.st_size / 2
        return s.st_ino, (s.st_mode, s.st_uid, s.st_gid, s.st_mtime_ns, s.st_rdev, xattrs, content, is_sparse)

    paths, first_names = [str(root)], {}
    for directory, subdirectories, files in os.walk(root):
        subdirectories[:] = [name for name in subdirectories if name != skip]
        paths += [f"{directory}/{name}" for name in subdirectories + files]
    paths.sort()
    with ThreadPoolExecutor(4) as threads:
        found = zip((path[len(str(root)) :] for path in paths), threads.map(read, paths))
        return {path: (first_names.setdefault(inode, path), *rest) for path, (inode, rest) in found}


def compare(root: Path, expected: dict, skip: str = "") -> None:
    found = describe(root, skip)
    wrong = [(path, found.get(path), expected.get(path)) for path in sorted(found.keys() | expected.keys()) if found.get(path) != expected.get(path)]
    assert not wrong, f"{len(wrong)} differ; found and expected: " + "\n".join(map(repr, wrong[:5]))


# With shards, GlusterFS 10 fails about one rename in a thousand between groups with EINVAL on a busy machine, although it took effect
# ("Failed to get trusted.glusterfs.shard.file-size"). The kernel then caches the old name for a second. On brickraft any failure counts.
MV = f"""mv() {{
    command mv "$@" || {{ grep -q " {MOUNT} fuse.glusterfs " /proc/mounts && sleep 2 && test ! -e "$1" && test -e "$2"; }}
}}"""


def shell(script: str) -> None:
    run("bash", "-ec", f"{MV}\ncd {MOUNT}\n{script}")


def fill(files: int) -> None:
    def fill_directory(number: int) -> None:
        (MOUNT / f"d{number}/sub").mkdir(parents=True)
        for n in range(files // 20):
            (MOUNT / f"d{number}/f{n}").write_bytes(os.urandom(n * 7 % 5000 + 1) if n < 10 or n % 10 == 0 else b"")

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(fill_directory, range(20)))
    for name in [bytes(range(1, 47)) + bytes(range(48, 256)), b"x" * 255, b"-\n", b".brickraft"]:
        (MOUNT / "d0/sub" / os.fsdecode(name)).write_bytes(name)
    shell("""
        for n in 0 1 2 3 4 5; do ln d1/f$n d$n/link; ln d1/f$n d1/link$n; mv d2/f$n d2/renamed$n; done
        chown 12:34 . d3 d3/f1; chmod 6750 d3/f1; chmod 3775 d3; touch -d '2001-02-03 04:05:06.789' d3/f3 d3/sub
        setfacl -m u:56:r d4/f1; setfacl -m u:56:rx,d:g:78:rwx . d4; setfattr -n user.a -v 0x00ff . d4 d4/f2; setfattr -n user.empty d4/f2
        ln -s ../d1/f1 d5/symlink; chown -h 9:9 d5/symlink; mkfifo d5/fifo; mknod d5/device c 1 3
        head -c 18M /dev/urandom > large; ln large d5/large; echo start > sparse; truncate -s 21M sparse; echo end >> sparse; truncate -s 9M hole
    """)


def change(a: str, b: str, c: str) -> None:
    """Every kind of change, in these directories and in the large files."""
    shell(f"""
        echo more >> {a}/f1; printf x | dd of={a}/f2 conv=notrunc; truncate -s 1 {a}/f3; chmod 600 {a}/f4; setfattr -n user.b -v 1 {a}/f5
        rm {a}/f6 {a}/f7 {a}/f8; echo again > {a}/f7; mkdir {a}/f8; ln {a}/f9 {b}/new-link; mv {a}/f0 {b}/moved; chmod 700 {a}
        mv {b} {a}/sub/moved; echo more >> {a}/sub/moved/f1; rm -r {c}/sub {c}/f1; mkdir -p new-{a}/deep; echo new > new-{a}/deep/file
        echo {a} | dd of=large bs=1M seek=9 conv=notrunc; echo {a} >> sparse; echo {a} >> d1/f0
    """)


def replicated() -> None:
    files = 20_000 if IS_SOAK else 600
    with glusterd():
        create("xfs", "replica 2", 2, "auth.reject", "10.1.2.3")
        with gluster_mount():
            fill(files)
        with gluster_mount(0):
            change("d6", "d7", "d8")
            expected = describe(MOUNT)
    inodes = [(DISK / f"b-{n}/d1/f1").stat().st_ino for n in [0, 1]]
    with pool():
        found = json.loads(run(*MIGRATE, "--json"))["found"]
        assert found["files"] > files and 5 < found["outdated"] < 20 and found["split_brains"] == 0, found
        assert "auth.reject: 10.1.2.3" in brickraft("volume", "info", "v")
        for brick in [0, 1]:
            compare(DISK / f"b-{brick}", expected, ".brickraft")
        with our_mount():
            compare(MOUNT, expected)
            equal([(MOUNT / name).stat().st_nlink for name in ["d1/f1", "d1/f9", "large"]], [3, 1, 2])
            change("d9", "d10", "d11")
        expected = describe(DISK / "b-0", ".brickraft")
        run(*MIGRATE, "--undo")
        assert "No volumes" in brickraft("volume", "list")
    equal([(DISK / f"b-{n}/d1/f1").stat().st_ino for n in [0, 1]], inodes)
    with glusterd(), gluster_mount():
        compare(MOUNT, expected)
        change("d12", "d13", "d14")


def interrupt(when: Callable[[], object], *flags: str) -> None:
    """Runs the migration until `when`, then cuts the power of the bricks' disk, and kills the command and the servers."""
    with pool():
        attempt = spawn("migrate", *MIGRATE, *flags)
        while not when() and attempt.poll() is None:
            os.sched_yield()
        assert attempt.poll() in [None, 0], Path("migrate.log").read_text()
        run("xfs_io", "-x", "-c", "shutdown", DISK)
        end(attempt, signal.SIGKILL)
    wait_for("the unmount", lambda: succeeds("umount", DISK))
    run("mount", "/run/disk", DISK)


def distributed() -> None:
    """Two groups with arbiters and shards, and a power cut in each phase of both directions."""

    def work(path: str) -> Callable[[], bool]:
        return (DISK / "b-0/.brickraft-migration" / path).exists

    with glusterd():
        create("ext4", "replica 3 arbiter 1", 6, "features.shard", "on", "features.shard-block-size", "4MB")
        with gluster_mount():
            fill(400)
        with gluster_mount(0, 4):
            change("d6", "d7", "d8")
        # A write to a shard changes the mtime only in the writer's cache.
        with gluster_mount(0, 4):
            expected = describe(MOUNT)
    run("sync", "--file-system", DISK)
    interrupt(work("new/d0"))
    with glusterd():
        refused("volume-id", "gluster", "volume", "start", "v")
    interrupt(work("old/.glusterfs"))
    with pool():
        run(*MIGRATE)
        refused("--commit", BRICKRAFT, "volume", "set", "v", "shard", "on")
        with our_mount(), our_mount(WORK / "second"):
            compare(MOUNT, expected)
            brickraft("volume", "check", "v")
            change("d9", "d10", "d11")
            expected = describe(WORK / "second")
    interrupt(work("new/d0"), "--undo")
    interrupt(work("old/.brickraft"), "--undo")
    with pool():
        done = subprocess.run([*MIGRATE, "--undo"], capture_output=True, text=True)
        assert done.returncode == 0 or "already committed or undone" in done.stderr, done
    with glusterd(), gluster_mount():
        # By name first: a listing would tell the client where files are that are not in their hashed group.
        assert all(os.path.lexists(f"{MOUNT}{path}") for path in expected)
        compare(MOUNT, expected)
        change("d12", "d13", "d14")


def split_brain() -> None:
    with glusterd():
        create("xfs", "replica 2", 2)
        with gluster_mount():
            shell("mkdir names moves; for file in data mode left right moves/before; do echo old > $file; done")
        with gluster_mount(0):
            shell("echo one > data; chmod 600 mode; echo new > left; echo new > moves/before; echo one > names/both; echo one > names/one")
        with gluster_mount(1):
            shell("echo two > data; chmod 640 mode; echo new > right; mv moves/before moves/after; mkdir names/both; echo two > names/two")
    before = describe(DISK)
    with pool():
        report = run(*MIGRATE, "--dry-run")
        equal(sorted(re.findall("split brain: (.*?):", report)), ["/data", "/mode", "/names/both"])
        compare(DISK, before)
        # A failure while staging is rolled back.
        work = DISK / "b-1/.brickraft-migration"
        work.mkdir()
        run("chattr", "+i", work)
        refused("Operation not permitted", *MIGRATE)
        refused("unfinished", BRICKRAFT, "volume", "create", "v", f"{HOSTS[0]}:{DISK}/other")
        run("chattr", "-i", work)
        run(*MIGRATE, "--undo")
    with glusterd():
        gluster("volume", "start", "v")
    with pool():
        run(*MIGRATE)
        run(*MIGRATE, "--commit")
        refused("already committed", *MIGRATE, "--undo")
        equal(list(DISK.glob("*/.brickraft/.brickraft-migration")), [])
        # A disk that is lost before the first start must not count as a copy.
        shutil.rmtree(DISK / "b-0")
        (DISK / "b-0/.brickraft").mkdir(parents=True)
        with our_mount():
            files = {re.sub(r"\.split-brain-.*", "+", str(path.relative_to(MOUNT))): path for path in MOUNT.rglob("*") if path.is_file()}
            expected = "data=two data+=one left=new mode=old mode+=old moves/after=new names/both+=one names/one=one names/two=two right=new"
            equal(" ".join(f"{name}={files[name].read_text().strip()}" for name in sorted(files)), expected)
            equal({files[name].stat().st_mode & 0o777 for name in ["mode", "mode+"]}, {0o600, 0o640})
            compare(DISK / "b-0", describe(MOUNT), ".brickraft")


def growth() -> None:
    """A volume without copies, in a secured pool, grows after the commit."""
    with glusterd():
        create("xfs", "", 3)
        with gluster_mount():
            fill(200)
            expected = describe(MOUNT)
    with pool():
        brickraft("cluster", "secure")
        # XFS reserves more than it allocates, so one large request for nearly all space can fail.
        while (free := shutil.disk_usage(DISK).free) > 200_000:
            size = (DISK / "filler").stat().st_size if (DISK / "filler").exists() else 0
            run("fallocate", "-o", size, "-l", free // 4, DISK / "filler")
        refused("of free space", *MIGRATE)
        (DISK / "filler").unlink()
        wait_for("the space", lambda: shutil.disk_usage(DISK).free > 1000 * MIB)
        run(*MIGRATE)
        run(*MIGRATE, "--commit")
        with our_mount():
            brickraft("volume", "add-brick", "v", f"{HOSTS[0]}:{DISK}/more", "force")
            brickraft("volume", "rebalance", "v", "start", "--wait")
            assert any((DISK / "more/.brickraft/far").glob("*.*"))
            brickraft("volume", "check", "v")
            compare(MOUNT, expected)


def quotas() -> None:
    """Nested limits in two groups. The undo also meets copies with bit rot."""

    def limits(command: Callable[..., str]) -> list:
        lines = "".join(command("volume", "quota", "v", kind) for kind in ["list", "list-objects"])
        return sorted(re.findall(r"^(/\S*) +(\S+) +(\d+%)", lines, re.MULTILINE))

    def write(path: str, mib: int) -> list:
        return ["dd", "if=/dev/urandom", f"of={MOUNT}/{path}", "bs=1M", f"count={mib}", "oflag=sync"]

    with glusterd():
        create("xfs", "replica 2", 4)
        gluster("volume", "quota", "v", "enable")
        with gluster_mount():
            shell("mkdir -p a/b/few; for n in 1 2 3 4; do head -c 1M /dev/urandom > a/b/few/$n; done")
            for words in ["limit-usage / 1GB", "limit-usage /a 7MB 50%", "limit-objects /a/b/few 7", "default-soft-limit 70%", "soft-timeout 0", "hard-timeout 0"]:
                gluster("volume", "quota", "v", *words.split())
            expected = limits(gluster)
            equal(len(expected), 3)
    with pool():
        assert "Quota: /a: limit-usage 7MB 50%" in run(*MIGRATE)
        assert "migration" not in brickraft("volume", "info", "v")
        with our_mount():
            equal(limits(brickraft), expected)
            wait_for("the usage", lambda: shutil.disk_usage(MOUNT / "a")[:2] == (7 * MIB, 4 * MIB))
            refused("quota exceeded", *write("a/b/few/5", 6))
            shell("rm a/b/few/5; mv a renamed; echo text > small; head -c 1M /dev/urandom > large")
            refused("quota exceeded", "touch", *(MOUNT / f"renamed/b/few/empty{n}" for n in range(4)))
            contents = [(MOUNT / name).read_bytes() for name in ["small", "large"]]
        brickraft("volume", "set", "v", "bitrot", "off")
        for copy, content in zip(["b-[02]", "b-[13]"], contents):
            handle = next(path for path in DISK.glob(f"{copy}/.brickraft/index/*/*/*") if path.is_file() and path.read_bytes() == content)
            run("dd", f"of={handle}", "conv=notrunc", stdin="ROT")
        run(*MIGRATE, "--undo")
    for name, content in zip(["small", "large"], contents):
        equal([path.read_bytes() == content for path in DISK.glob(f"b-?/{name}")], [True, True])
    with glusterd(), gluster_mount(options="use-readdirp=no"):
        wait_for("the limits", lambda: limits(gluster) == [(path.replace("/a", "/renamed"), *rest) for path, *rest in expected])
        shell("du")
        wait_for("the usage", lambda: "4.0MB" in gluster("volume", "quota", "v", "list", "/renamed"))
        refused("quota exceeded", *write("renamed/more", 50))


def options() -> None:
    """The volume has files from before and after they were set. With parallel-readdir, GlusterFS 10 itself cuts sharded files short."""
    # The migration converts what these did to the bricks. Each of the others is kept, or listed.
    converted = "features.ctime off features.shard on features.shard-block-size 4MB".split()
    others = """storage.owner-uid 36 storage.owner-gid 36 storage.build-pgfid on features.trash on features.uss on changelog.changelog on
        performance.nl-cache on performance.write-behind off cluster.lookup-optimize off""".split()
    with glusterd():
        create("ext4", "", 2)
        with gluster_mount():
            fill(200)
        gluster("volume", "set", "v", *converted, *others)
        gluster("volume", "bitrot", "v", "enable")
        with gluster_mount():
            change("d6", "d7", "d8")
            shell("head -c 9M /dev/urandom > image; echo text > deleted")
        # GlusterFS creates the directories of its trash without gfids, and answers ENOENT for those until they are a second old.
        time.sleep(2)
        # It completes the trash at the first lookups by name, which change mtimes there. A listing defers them until the kernel evicts an entry.
        with gluster_mount():
            paths = list(describe(MOUNT))
        with gluster_mount():
            equal([path for path in paths if not os.path.lexists(f"{MOUNT}{path}")], [])
        with gluster_mount():
            expected = describe(MOUNT)
    with pool():
        report = run(*MIGRATE) + brickraft("volume", "info", "v")
        equal([key for key in others[::2] if key not in report], [])
        with our_mount():
            compare(MOUNT, expected)
        run(*MIGRATE, "--undo")
    # GlusterFS cannot rename a file without these counts. It adds them at a lookup by name, but a listing can take the lookup's place.
    for name, count in [("deleted", 1), ("d1/f2", 2)]:
        [path] = DISK.glob(f"b-?/{name}")
        parent = uuid.UUID(bytes=os.getxattr(path.parent, "trusted.gfid"))
        equal(os.getxattr(path, f"trusted.pgfid.{parent}"), count.to_bytes(4, "big"))
    with glusterd(), gluster_mount():
        compare(MOUNT, expected)
        shell("ls -l . d3; mv d3/f4 d3/renamed; rm deleted; cat .trashcan/deleted_*")


def obstacles() -> None:
    """Of a plain tree. GlusterFS's bricks get the same checks."""
    run("mkfs.ext4", "-q", "-b4096", "-N300", "/run/disk", "64M")
    run("mount", "/run/disk", MOUNT)
    adopt = [BRICKRAFT, "--mode=script", "volume", "create", "v", f"{HOSTS[2]}:{MOUNT}", "adopt", "force"]
    shell("mkdir log; touch frozen bound full; chattr +i frozen; chattr +a . log; mount --bind full bound")
    with pool():
        for text in ["/frozen is immutable", "/log is append-only", "mnt/ is append-only", "/bound is a mount point"]:
            refused(text, *adopt, "--dry-run")
        shell("umount bound; chattr -ia . frozen log; mkdir log/{1..150}; mount -o remount,ro .")
        refused("is read-only", *adopt, "--dry-run")
        shell("mount -o remount,rw .")
        refused("free inodes", *adopt, "--dry-run")
        shell("rmdir log/*; setfattr -n user.large -v $(printf %03900d 1) full")
        assert "/full has so many extended attributes" in run(*adopt, "--dry-run")
        if IS_SOAK:
            for n in range(64_999):
                os.link(MOUNT / "bound", MOUNT / f"log/{n}")
            refused("too many hard links", *adopt, "--dry-run")
            (MOUNT / "log/0").unlink()
        run(*adopt)


if __name__ == "__main__":
    main(globals(), setup)

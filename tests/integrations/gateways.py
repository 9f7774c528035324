"""The recipes of docs/gateways.md, taken from the page. One gateway dies, and another one takes over its address."""

import ctypes
import os
import socket
from pathlib import Path

from machine import BRICKRAFT, REPOSITORY, WORK, brickraft, equal, main, run, spawn, succeeds, wait_for

ADDRESS = "192.0.2.10"
DATA = os.urandom(3_000_000)


def recipe(heading: str) -> str:
    """The first code block under a heading."""
    section = (REPOSITORY / "docs/gateways.md").read_text().split(f"\n## {heading}\n")[1]
    return section.split("```")[1].split("\n", 1)[1]


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((ADDRESS, port)) == 0


class Gateway:
    """A host with its own name, processes, state and mount of the volume. It runs `server` once it is activated."""

    def __init__(self, name: str, state: str, server: str, port: int):
        self.name, self.port = name, port
        script = f"""
            hostname {name}
            PATH={Path(BRICKRAFT).parent}:$PATH
            for dir in /srv {state}; do mount -t tmpfs -o mode=755 none $dir; done
            {recipe("The mount")}
            touch {name}.mounted
            until [ -e {name}.active ]; do sleep 0.1; done
            {server}
        """
        self.host = spawn(name, "unshare", "--uts", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", script)
        wait_for("the gateway's mount", (WORK / f"{name}.mounted").exists)

    def activate(self) -> None:
        (WORK / f"{self.name}.active").touch()
        wait_for("the gateway's port", lambda: listens(self.port))

    def crash(self) -> None:
        self.host.kill()
        wait_for("the gateway's end", lambda: not listens(self.port))


def native_mount() -> Path:
    """The shared directory, on a mount that is not a gateway's."""
    (WORK / "native").mkdir()
    brickraft("mount", "h1:rep", WORK / "native")
    (WORK / "native/share").chmod(0o777)
    (WORK / "sample").write_bytes(DATA)
    return WORK / "native/share"


class NfsFile:
    """A file that libnfs has open over NFSv3. It keeps the file handle when it reconnects."""

    def __init__(self, path: str):
        self.lib, self.file = ctypes.CDLL("libnfs.so.13"), ctypes.c_void_p()
        self.lib.nfs_init_context.restype = ctypes.c_void_p
        self.lib.nfs_get_error.restype = ctypes.c_char_p
        self.context = ctypes.c_void_p(self.lib.nfs_init_context())
        self.call("mount", ADDRESS.encode(), b"/share")
        self.call("open", path.encode(), os.O_RDWR, ctypes.byref(self.file))

    def call(self, name: str, *arguments: object) -> int:
        result = getattr(self.lib, f"nfs_{name}")(self.context, *arguments)
        assert result >= 0, f"nfs_{name}: {result}: {self.lib.nfs_get_error(self.context)}"
        return result

    def write(self, offset: int, data: bytes) -> None:
        equal(self.call("pwrite", self.file, ctypes.c_uint64(offset), ctypes.c_uint64(len(data)), data), len(data))

    def read(self, size: int) -> bytes:
        buffer = ctypes.create_string_buffer(size)
        return buffer[: self.call("pread", self.file, ctypes.c_uint64(0), ctypes.c_uint64(size), buffer)]


def nfs() -> None:
    def url(version: int, path: str = "") -> str:
        return f"nfs://{ADDRESS}/share{path}?version={version}"

    def activate(gateway: Gateway) -> None:
        gateway.activate()
        wait_for("the end of the grace period", lambda: "NOT IN GRACE" in (WORK / f"{gateway.name}.log").read_text())

    # libnfs neither reclaims state nor renews its lease, and a busy machine may pause it.
    configuration = recipe("NFS").replace("Grace_Period = 45", "Grace_Period = 1").replace("Lease_Lifetime = 30", "Lease_Lifetime = 120")
    (WORK / "ganesha.conf").write_text(configuration)
    Path("/run/rpcbind").mkdir()
    spawn("rpcbind", "rpcbind", "-f")
    wait_for("rpcbind", lambda: listens(111))
    server = f"ganesha.nfsd -F -L STDERR -f {WORK}/ganesha.conf -p /srv/pid"
    # Both mounts exist at once, so their device numbers differ.
    first, second = (Gateway(name, "/var/lib/nfs", server, 2049) for name in ["h2", "h3"])
    share = native_mount()
    activate(first)
    # libnfs 4.0 fails on large NFSv4 writes.
    for version, data in [(3, DATA), (4, DATA[:3000])]:
        (WORK / "sample").write_bytes(data)
        run("nfs-cp", "sample", url(version, f"/written{version}"))
        equal((share / f"written{version}").read_bytes(), data)
        assert (share / f"written{version}").stat().st_uid != 0, "root is squashed"
        for text in ["short", "and then longer"]:
            (share / f"native{version}").write_text(text)
            equal(run("nfs-cat", url(version, f"/native{version}")), text)
        equal({line.split()[-1] for line in run("nfs-ls", url(version)).splitlines()}, set(os.listdir(share)))

    paths = [share / f"dir{n}/sub/file" for n in range(6)]
    for path in paths:
        path.parent.mkdir(parents=True)
        path.touch()
        path.chmod(0o666)
    files = [NfsFile(f"/{path.relative_to(share)}") for path in paths]
    for n, file in enumerate(files):
        file.write(0, b"before %d" % n)
    first.crash()
    # Only the handles lead to the files now.
    paths = [path.rename(share / f"moved{n}") for n, path in enumerate(paths)]
    activate(second)
    for n, file in enumerate(files):
        equal(file.read(8), b"before %d" % n)
        file.write(8, b" after")
        equal(paths[n].read_text(), f"before {n} after")
    run("nfs-cp", url(4, "/written3"), "copy")
    equal((WORK / "copy").read_bytes(), DATA)


def handles() -> None:
    """Handles from a mount of the whole volume, resolved by a new mount of a subdirectory."""
    libc, at_cwd = ctypes.CDLL(None, use_errno=True), -100
    whole, part = WORK / "whole", WORK / "part"
    for directory in [whole, part]:
        directory.mkdir()
    brickraft("mount", "h1:rep", whole)
    (whole / "share/a/b").mkdir(parents=True)
    (whole / "share/a/file").touch()
    brickraft("mount", "h1:/rep/share", part)
    for path in [whole / "share/a/file", whole / "share/a/b"]:
        handle = (ctypes.c_uint32 * 34)(128)
        equal(libc.name_to_handle_at(at_cwd, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0), 0)
        opened = libc.open_by_handle_at(os.open(part, os.O_RDONLY), handle, os.O_RDONLY)
        assert opened >= 0, f"{path}: {os.strerror(ctypes.get_errno())}"
        equal(os.fstat(opened).st_ino, path.stat().st_ino)


def smb() -> None:
    client = ["smbclient", f"//{ADDRESS}/share", "--configfile=smb.conf", "--user=daemon%secret", "--timeout=120", "--command"]
    (WORK / "smb.conf").write_text(recipe("SMB"))
    server = f"""
        mkdir /var/lib/samba/private /run/samba
        printf 'secret\\nsecret\\n' | smbpasswd -c smb.conf -s -a daemon
        smbd --foreground --debug-stdout --configfile={WORK}/smb.conf
    """
    first, second = (Gateway(name, "/run /var/lib/samba /var/cache/samba", server, 445) for name in ["h2", "h3"])
    share = native_mount()
    (share / "native").write_text("from a mount")
    first.activate()
    run(*client, "mkdir dir; put sample dir/new; rename dir/new dir/file; put hosts dir/file:stream; setmode dir/file +h; get NATIVE copy")
    first.crash()
    equal((WORK / "copy").read_text(), "from a mount")
    equal((share / "dir/file").read_bytes(), DATA)
    equal((share / "dir/file").owner(), "daemon")

    second.activate()
    info = run(*client, "allinfo dir/file; get dir/file copy; get dir/file:stream stream")
    assert "attributes: HA" in info, info
    equal((WORK / "copy").read_bytes(), DATA)
    equal((WORK / "stream").read_text(), (WORK / "hosts").read_text())
    (share / "native").chmod(0o600)
    assert not succeeds(*client, "get native copy"), "permissions apply"
    run(*client, "del dir/file; rmdir dir")
    equal(os.listdir(share), ["native"])


main(globals())

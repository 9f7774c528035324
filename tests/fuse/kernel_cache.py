"""kernel_cache.py OURS THEIRS SCENARIO...: one mount caches, and the other one changes."""
import concurrent.futures
import contextlib
import mmap
import os
import pathlib
import struct
import sys
import time

OURS, THEIRS = map(pathlib.Path, sys.argv[1:3])


def eventually(what, get, expected):
    deadline, found = time.monotonic() + 30, None
    while found != expected:
        assert time.monotonic() < deadline, f"{what}: {found!r:.80}"
        time.sleep(0.005)
        with contextlib.suppress(FileNotFoundError):
            found = get()


def open_files():
    """Each way has a file of its own, and nothing here makes the kernel revalidate it."""
    reader, writer = os.pipe()
    copy = os.open(OURS / "copy", os.O_RDWR | os.O_CREAT)
    ways = {
        "sendfile": lambda fd: os.read(reader, os.sendfile(writer, fd, 0, 32768)),
        "splice": lambda fd: os.read(reader, os.splice(fd, writer, 32768, 0)),
        "copy_file_range": lambda fd: os.pread(copy, os.copy_file_range(fd, copy, 32768, 0, 0), 0),
        "mmap": lambda _: mapping[:],
    }
    for way in ways:
        (THEIRS / way).write_bytes(b"old")
    files = {way: os.open(OURS / way, os.O_RDONLY) for way in ways}
    mapping = mmap.mmap(files["mmap"], 3, prot=mmap.PROT_READ)
    assert all(read(files[way]) == b"old" for way, read in ways.items())
    for text in [b"new", b"longer" * 2000, b"short"]:
        for way in ways:
            with open(THEIRS / way, "r+b") as file:
                file.write(text)
                file.truncate()
        for way, read in ways.items():
            eventually(way, lambda: read(files[way]), text[:3] if way == "mmap" else text)


def working_directory():
    for path in ["from/work", "to"]:
        os.makedirs(THEIRS / path)
    os.chdir(OURS / "from/work")
    os.rename(THEIRS / "from/work", THEIRS / "to/moved")
    eventually("..", lambda: os.listdir(".."), ["moved"])
    assert os.getcwd() == str(OURS / "to/moved")
    os.rename(THEIRS / "to", THEIRS / "from/above")
    eventually("an ancestor has moved", os.getcwd, str(OURS / "from/above/moved"))
    os.rename(THEIRS / "from/above/moved", THEIRS / "top")
    assert not (OURS / "from/above/moved").exists()
    eventually("the old name was looked up", os.getcwd, str(OURS / "top"))


def names_and_attributes():
    def check(path, expected):
        # The repetitions fill the caches.
        for _ in range(4):
            found = (path.stat().st_mode & 0o777, path.read_text()) if path.exists() else None
            assert found == expected, (path, found, expected)

    for number in range(4):
        ours, theirs = (top / f"dir{number}" for top in (OURS, THEIRS))
        theirs.mkdir()
        check(ours / "file", None)
        (theirs / "file").touch(0o600)
        check(ours / "file", (0o600, ""))
        (theirs / "file").write_text("text")
        check(ours / "file", (0o600, "text"))
        (theirs / "file").chmod(0o400)
        check(ours / "file", (0o400, "text"))
        (theirs if number % 2 else theirs / "file").rename(THEIRS / f"renamed{number}")
        check(ours / "file", None)


def acl_with(rights):
    """An ACL that gives user 1234 these rights. They do not show in the mode."""
    entries = [(1, 7, -1), (2, rights, 1234), (4, 0, -1), (16, 5, -1), (32, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def acls():
    """An ACL changes but the mode does not, and fstat(2) renews the attributes before the next permission check."""
    (THEIRS / "guarded").mkdir()
    directory = os.open(OURS / "guarded", os.O_RDONLY)
    for rights, idle in [(5, 0), (0, 0), (5, 0), (0, 0.6)]:
        time.sleep(idle)
        os.setxattr(THEIRS / "guarded", "system.posix_acl_access", acl_with(rights))
        for _ in range(4):
            os.fstat(directory)
        os.seteuid(1234)
        assert os.access(".", os.R_OK, dir_fd=directory, effective_ids=True) == bool(rights), (rights, idle)
        os.seteuid(0)


def acls_under_new_names():
    """The kernel finds an inode that it has cached under another name. The attributes had expired, so there was nothing to recall."""
    top = os.open(OURS, os.O_RDONLY)
    (THEIRS / "access0").touch()
    (THEIRS / "default0").mkdir()
    for number, rights in enumerate([5, 0, 5, 0], 1):
        for kind in ["access", "default"]:
            os.rename(THEIRS / f"{kind}{number - 1}", THEIRS / f"{kind}{number}")
            os.setxattr(THEIRS / f"{kind}{number}", f"system.posix_acl_{kind}", acl_with(rights))
        os.seteuid(1234)
        assert os.access(f"access{number}", os.R_OK, dir_fd=top, effective_ids=True) == bool(rights), number
        os.seteuid(0)
        os.stat(OURS / f"default{number}")
        assert os.getxattr(OURS / f"default{number}", "system.posix_acl_default") == acl_with(rights), number
        time.sleep(1.3)


def racing_appends():
    """Recalls race with the replies to a reader, which must still see each completed write."""
    writer, written = os.open(THEIRS / "log", os.O_WRONLY | os.O_CREAT), 0
    reader, end = os.open(OURS / "log", os.O_RDONLY), time.monotonic() + 1.5

    def append():
        nonlocal written
        while time.monotonic() < end:
            written += os.write(writer, b"x")
            time.sleep(written % 4 / 1000)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        appending = pool.submit(append)
        while not appending.done():
            before, data = written, os.pread(reader, 65536, 0)
            assert data.count(b"x") == len(data) >= before, (before, len(data), data[-8:])
        appending.result()


for scenario in sys.argv[3:]:
    globals()[scenario]()

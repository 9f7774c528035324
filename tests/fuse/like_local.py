"""System calls that Rust cannot make without unsafe code. See semantics.rs.

like_local.py compare DIR: prints what a series of calls in DIR answers, for comparison with another file system.
like_local.py take-handles DIR, use-handles DIR: file handles that outlive a mount.
"""
import ctypes, errno, fcntl, itertools, mmap, os, pickle, platform, signal, struct, sys

libc = ctypes.CDLL(None, use_errno=True)
CLONE, CLONE_FILES = {"x86_64": 56}.get(platform.machine(), 220), 0x400


def attempt(call, *args, **named):
    try:
        return call(*args, **named)
    except OSError as e:
        return errno.errorcode[e.errno]


def in_child(work, share_descriptors=False):
    """Runs work in another process, and returns its exit status."""
    pid = libc.syscall(CLONE, CLONE_FILES | signal.SIGCHLD, 0, 0, 0, 0) if share_descriptors else os.fork()
    if pid == 0:
        status = 99
        try:
            status = work() or 0
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def lock(fd, command, start=0):
    return struct.unpack("hhqqi4x", fcntl.fcntl(fd, command, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, start, 10, 0)))[0]


class Observer:
    """A process with a descriptor of its own that tests for locks the moment it is asked."""

    def __init__(self, name):
        (questions, self.ask), (self.answers, answer) = os.pipe(), os.pipe()
        if os.fork() == 0:
            os.close(self.ask)
            fd = os.open(name, os.O_RDWR)
            while os.read(questions, 1):
                found = [lock(fd, test, start) for test in (fcntl.F_OFD_GETLK, fcntl.F_GETLK) for start in (0, 20)]
                flocked = attempt(fcntl.flock, fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                fcntl.flock(fd, fcntl.LOCK_UN)
                os.write(answer, repr((found, flocked)).encode())
            os._exit(0)

    def sees(self):
        os.write(self.ask, b"?")
        return os.read(self.answers, 100).decode()


def locks():
    open("locked", "w").close()
    observer = Observer("locked")
    takes = {
        "posix": lambda fd, start=0: lock(fd, fcntl.F_SETLK, start),
        "ofd": lambda fd, start=0: lock(fd, fcntl.F_OFD_SETLK, start),
        "flock": lambda fd, start=0: fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB),
    }
    places = {"here": lambda work: work(), "fork": in_child, "clone_files": lambda work: in_child(work, True)}
    for kind, taker, closed, closer in itertools.product(takes, places, ("same", "dup", "other", "all"), places):
        fd = os.open("locked", os.O_RDWR)
        fds = {"same": fd, "dup": os.dup(fd), "other": os.open("locked", os.O_RDWR)}
        places[taker](lambda: takes[kind](fd) and None)
        places[closer](lambda: [os.close(n) for name, n in fds.items() if closed in (name, "all")] and None)
        print("lock", kind, "taken", taker, "closed", closed, closer, observer.sees())
        for n in fds.values():
            attempt(os.close, n)
    for kind in takes:
        seen = set()
        for _ in range(30):
            fd = os.open("locked", os.O_RDWR)
            takes[kind](fd)
            os.close(fd)
            fd = os.open("locked", os.O_RDWR)
            takes[kind](fd, 20)
            seen.add(observer.sees())
            os.close(fd)
        print("lock", kind, "again after close", sorted(seen))
    os.close(observer.ask)
    os.wait()


def set_id():
    entries = [(1, 7, -1), (2, 7, 9), (4, 4, -1), (16, 6, -1), (32, 6, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    changes = {
        "write": lambda: os.write(os.open("id", os.O_WRONLY), b"x"),
        "append": lambda: os.write(os.open("id", os.O_WRONLY | os.O_APPEND), b"x"),
        "truncate": lambda: os.truncate("id", 5),
        "fallocate": lambda: os.posix_fallocate(os.open("id", os.O_WRONLY), 0, 9000),
        "chgrp": lambda: os.chown("id", -1, os.getgid()),
        "acl": lambda: os.setxattr("id", "system.posix_acl_access", acl),
    }
    users = {"root": (0, 0, []), "member": (500, 600, []), "supplementary": (500, 500, [600]), "outsider": (500, 500, [])}
    for mode, change, user in itertools.product((0o2766, 0o2776, 0o6766), changes, users):
        open("id", "w").close()
        os.chown("id", 500, 600)
        os.chmod("id", mode)

        def work():
            uid, gid, groups = users[user]
            os.setgroups(groups), os.setgid(gid), os.setuid(uid)
            changes[change]()

        print("set-id", oct(mode), change, user, in_child(work), oct(os.stat("id").st_mode))
        os.unlink("id")


def unnamed():
    os.makedirs("unnamed/other")
    here = os.open(".", os.O_RDONLY)
    for flags, name in (0, "unnamed/f"), (0, "unnamed/other/f"), (os.O_EXCL, "unnamed/g"), (0, "unnamed/f"):
        fd = os.open("unnamed", os.O_TMPFILE | os.O_RDWR | flags, 0o666)
        os.write(fd, b"before")
        before = os.fstat(fd).st_nlink, sorted(os.listdir("unnamed"))
        linked = attempt(os.link, f"/proc/self/fd/{fd}", name, dst_dir_fd=here, follow_symlinks=True)
        os.write(fd, b" after")
        os.fsync(fd)
        print("tmpfile", name, before, linked, os.fstat(fd).st_nlink, oct(os.fstat(fd).st_mode))
        os.close(fd)
        print("tmpfile", attempt(lambda: open(name).read()))


def seek():
    MIB = 1 << 20
    fd = os.open("sparse", os.O_CREAT | os.O_RDWR)
    os.ftruncate(fd, 64 * MIB)
    reader, mapped = os.open("sparse", os.O_RDONLY), mmap.mmap(fd, 64 * MIB)
    mapped[16 * MIB] = 1
    print("seek data", 0 < os.lseek(reader, 0, os.SEEK_DATA) <= 16 * MIB)
    mapped[32 * MIB] = 1
    print("seek hole", 32 * MIB < os.lseek(reader, 32 * MIB, os.SEEK_HOLE) < 64 * MIB)
    print("seek end", [attempt(os.lseek, fd, at * MIB, whence) for at in (60, 64) for whence in (os.SEEK_DATA, os.SEEK_HOLE)])


def dots():
    class Entry(ctypes.Structure):
        _fields_ = [("ino", ctypes.c_uint64), ("off", ctypes.c_int64), ("len", ctypes.c_ushort), ("kind", ctypes.c_ubyte), ("name", ctypes.c_char * 256)]

    libc.opendir.restype, libc.readdir64.restype = ctypes.c_void_p, ctypes.POINTER(Entry)

    def check(path):
        listing, right = ctypes.c_void_p(libc.opendir(path)), []
        while entry := libc.readdir64(listing):
            right.append(entry.contents.ino == os.stat(os.path.join(path, entry.contents.name)).st_ino)
        libc.closedir(listing)
        print("dots", path, right)

    os.makedirs("a/b/c"), os.mkdir("d")
    check(b"a"), check(b"a/b"), check(b"a/b")
    os.rename("a/b", "d/e")
    check(b"d/e")


def take_handles(store):
    os.makedirs("handles/deep/er")
    handles = {}
    for name in "handles/deep/er", "handles/deep/file", "handles/gone":
        if not os.path.exists(name):
            with open(name, "w") as file:
                file.write(name)
        handle = ctypes.create_string_buffer(struct.pack("Ii", 128, 0), 136)
        assert libc.name_to_handle_at(-100, name.encode(), handle, ctypes.byref(ctypes.c_int()), 0) == 0
        handles[name] = handle.raw
    os.unlink("handles/gone")
    with open(store, "wb") as file:
        pickle.dump(handles, file)


def use_handles(store):
    handles, root = pickle.load(open(store, "rb")), os.open(".", os.O_RDONLY)
    opened = lambda name: libc.open_by_handle_at(root, handles[name], os.O_RDONLY)
    assert os.read(opened("handles/deep/file"), 99) == b"handles/deep/file"
    assert os.readlink(f"/proc/self/fd/{opened('handles/deep/er')}") == os.path.abspath("handles/deep/er")
    assert (opened("handles/gone"), ctypes.get_errno()) == (-1, errno.ESTALE)


what, top = sys.argv[1:]
os.chdir(top)
if what == "compare":
    for part in locks, set_id, unnamed, seek, dots:
        part()
else:
    {"take-handles": take_handles, "use-handles": use_handles}[what](top + ".handles")

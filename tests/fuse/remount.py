"""Applications on a mount whose process is replaced: remount.py BRICKRAFT MOUNT OTHER_MOUNT PID STEP...

PID is that of `brickraft mount --foreground`. A step is `remount`, `kill` or `lose`; the last two need a supervised mount.
"""
import errno, faulthandler, fcntl, itertools, json, mmap, os, signal, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor

program, here, there, pid, *steps = sys.argv[1:]
faulthandler.dump_traceback_later(600, exit=True)
pool = ThreadPoolExecutor(16)
names = (os.urandom(8).hex() for _ in itertools.count())
# Odd while a kill is in progress.
kills = 0
# Seconds that each replacement of the process took.
gaps = [0]


def until(condition):
    while not (found := condition()):
        time.sleep(0.01)
    return found


def error_of(call, *args):
    try:
        call(*args)
    except OSError as e:
        return e.errno


def worker():
    for entry in filter(str.isdigit, os.listdir("/proc")):
        try:
            state, parent = open(f"/proc/{entry}/stat").read().rsplit(")", 1)[1].split()[:2]
        except (OSError, IndexError):
            continue
        if parent == pid and state != "Z":
            return int(entry)


def kill(last_act=lambda: None):
    global kills
    victim = until(worker)
    kills += 1
    began = time.monotonic()
    last_act()
    os.kill(victim, signal.SIGKILL)
    until(lambda: worker() not in (None, victim))
    os.statvfs(here)
    gaps.append(time.monotonic() - began)
    kills += 1


def remount():
    answer = json.loads(subprocess.check_output([program, "--json", "remount", here]))
    assert os.path.samefile(f"/proc/{answer['pid']}/exe", program)
    gaps.append(answer["milliseconds"] / 1000)
    print("remount:", answer["milliseconds"], "ms")


def create(path, data=b""):
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    os.write(fd, data)
    os.fsync(fd)
    return fd


def content(path):
    with open(path, "rb") as file:
        return file.read()


def directory():
    name = next(names)
    os.mkdir(f"{here}/{name}")
    os.fsync(os.open(here, os.O_RDONLY))
    return f"{here}/{name}", f"{there}/{name}"


def state_survives(replace):
    mine, theirs = directory()
    listed = {f"{n:0250}" for n in range(130)}
    os.mkdir(f"{mine}/list")
    for name in listed:
        os.close(os.open(f"{mine}/list/{name}", os.O_CREAT))
    os.fsync(os.open(f"{mine}/list", os.O_RDONLY))
    listing = os.scandir(f"{mine}/list")
    first = next(listing).name
    unlinked, later, ranged, held = (create(f"{mine}/{name}", b"data") for name in ("unlinked", "later", "ranged", "held"))
    os.unlink(f"{mine}/unlinked")
    mapped = mmap.mmap(create(f"{mine}/mapped", b"...."), 4)
    mapped[:2] = b"ab"
    fcntl.lockf(ranged, fcntl.LOCK_EX, 2, 0)
    fcntl.flock(held, fcntl.LOCK_EX)
    foreign = create(f"{theirs}/foreign")
    fcntl.flock(foreign, fcntl.LOCK_EX)
    wanted = (f"{mine}/foreign", f"{mine}/held", f"{theirs}/held")
    waiters = [pool.submit(fcntl.flock, os.open(path, os.O_RDWR), fcntl.LOCK_SH) for path in wanted]
    time.sleep(0.3)

    replace()
    replace()

    assert sorted([first, *(entry.name for entry in listing)]) == sorted(listed)
    os.unlink(f"{theirs}/later")
    for fd in (unlinked, later):
        os.write(fd, b"+more")
        os.fsync(fd)
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(fd, 20, 0) == b"data+more"
    mapped[2:] = b"cd"
    mapped.flush()
    assert content(f"{theirs}/mapped") == b"abcd"
    rival = os.open(f"{theirs}/ranged", os.O_RDWR)
    lock_byte = lambda at: error_of(fcntl.lockf, rival, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, at)
    assert (lock_byte(1), lock_byte(2)) == (errno.EAGAIN, None)
    os.write(ranged, b"under the lock")
    os.close(ranged)
    assert lock_byte(1) is None
    assert not any(waiter.done() for waiter in waiters), waiters
    os.close(held)
    os.close(foreign)
    for waiter in waiters:
        waiter.result()


def load_survives(replace):
    (source, _), (target, their_target) = directory(), directory()
    os.close(create(f"{target}/lock"))
    synced, inside, rounds, is_over = {}, [], [0] * 5, False

    def write(name):
        blocks, before = [os.urandom(size) for size in (10, 70_000, 3000)], kills
        try:
            with open(f"{source}/{name}", "ab", buffering=0) as file:
                for block in blocks:
                    while block:
                        block = block[file.write(block):]
                os.rename(f"{source}/{name}", f"{target}/{name}")
                os.fsync(file.fileno())
            synced[name] = b"".join(blocks)
        except OSError as e:
            if e.errno not in (errno.EIO, errno.ENOENT, errno.ESTALE) or (kills == before and before % 2 == 0):
                raise

    def lock(path):
        with open(path) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            inside.append(path)
            time.sleep(0.005)
            assert inside == [path], inside
            inside.clear()

    def repeat(index, work):
        while not is_over:
            work(f"{index}-{rounds[index]}")
            rounds[index] += 1

    works = [write] * 3 + [lambda _: lock(f"{target}/lock"), lambda _: lock(f"{their_target}/lock")]
    running = [pool.submit(repeat, *work) for work in enumerate(works)]
    for act in (replace, replace, replace, lambda: None):
        before = list(rounds)
        until(lambda: all(now > then + 1 for now, then in zip(rounds, before)) or any(work.done() for work in running))
        act()
    is_over = True
    for work in running:
        work.result()
    assert synced and not [name for name, data in synced.items() if content(f"{their_target}/{name}") != data]


def loss_is_reported():
    """Kills the process right after a write, until that has lost one."""
    mine, _ = directory()
    bystander = create(f"{mine}/bystander", b"safe")
    for attempt in itertools.count():
        path = f"{mine}/{attempt}"
        writer, reader = create(path), os.open(path, os.O_RDONLY)

        def write():
            for block in [b"old"] * 50 + [b"new"]:
                os.pwrite(writer, block, 0)

        kill(write)
        os.fsync(bystander)
        if content(path) != b"new":
            assert [error_of(os.fsync, fd) for fd in (writer, writer, reader, reader)] == [errno.EIO, None] * 2
            os.pwrite(writer, b"again", 0)
            os.fsync(writer)
            assert content(path) == b"again"
            return


def close_reports_lost_chunk_writes(server):
    """Writes to a chunk wait for a frozen server while the head has them. Kills the process then, until that has lost one."""
    offsets = [n << 20 for n in (12, 13, 14)]
    for attempt in range(10):
        path = f"{here}/striped{attempt}"
        writer = create(path, bytes(15 << 20))

        def write(values):
            for value in values:
                for at in offsets:
                    os.pwrite(writer, bytes([value]), at)
                time.sleep(0.03)

        # These earn the leases under which later writes are deferred.
        write([1] * 10)
        os.kill(server, signal.SIGSTOP)
        writing = pool.submit(write, [2, 3, 4])
        time.sleep(0.5)
        kill(lambda: pool.submit(lambda: (time.sleep(0.2), os.kill(server, signal.SIGCONT))))
        writing.result()
        error, data = error_of(os.close, writer), content(path)
        if any(data[at] != 4 for at in offsets):
            assert error == errno.EIO, error
            return print("lost chunk writes in attempt", attempt)
    raise AssertionError("no write was lost")


try:
    for step in steps:
        if step == "lose":
            loss_is_reported()
        elif step.startswith("freeze="):
            close_reports_lost_chunk_writes(int(step.removeprefix("freeze=")))
        else:
            state_survives({"kill": kill, "remount": remount}[step])
            load_survives({"kill": kill, "remount": remount}[step])
except Exception:
    sys.excepthook(*sys.exc_info())
    # A mount that is silent for 4 s loses its locks by design, and its last heartbeat may be a second old.
    if max(gaps) > 2.5 and "SECOND_RUN" not in os.environ:
        print(f"the machine stalled a replacement for {max(gaps)} s; running once more", flush=True)
        os.execve(sys.executable, [sys.executable, *sys.argv], {**os.environ, "SECOND_RUN": "1"})
    # A normal exit would wait for the threads.
    os._exit(1)

"""shared_files.py MOUNT MOUNT SECONDS OFFSET SCENARIO...: processes on both mounts use one file, from OFFSET on."""
import contextlib
import fcntl
import mmap
import multiprocessing
import os
import random
import struct
import sys
import time

MOUNTS, SECONDS, BASE, PAGE = sys.argv[1:3], float(sys.argv[3]), int(sys.argv[4]), mmap.PAGESIZE
FORK = multiprocessing.get_context("fork")


def create(size):
    with open(f"{MOUNTS[0]}/{NAME}", "wb") as file:
        file.write(bytes(BASE + size))


def open_on(rank, flags=0):
    return os.open(f"{MOUNTS[rank % 2]}/{NAME}", os.O_RDWR | flags)


def race(step, processes=6, flags=0):
    """Each process repeats step(fd, rank, number). Returns the number of steps."""
    counts = FORK.RawArray("q", processes)

    def work(rank):
        fd, end = open_on(rank, flags), time.monotonic() + SECONDS
        while time.monotonic() < end or counts[rank] < 3:
            step(fd, rank, counts[rank])
            counts[rank] += 1

    workers = [FORK.Process(target=work, args=[rank]) for rank in range(processes)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert not any(worker.exitcode for worker in workers), NAME
    print(NAME, sum(counts), flush=True)
    return sum(counts)


@contextlib.contextmanager
def flock(fd):
    fcntl.flock(fd, fcntl.LOCK_EX)
    yield
    fcntl.flock(fd, fcntl.LOCK_UN)


def counters():
    """POSIX and OFD locks, on counters that share pages."""
    places = range(BASE, BASE + 2 * PAGE, PAGE // 4)

    def value(fd, at):
        return int.from_bytes(os.pread(fd, 8, at), "little")

    def step(fd, rank, _):
        at, command = random.choice(places), fcntl.F_OFD_SETLKW if rank < 3 else fcntl.F_SETLKW
        fcntl.fcntl(fd, command, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, at, 8, 0))
        os.pwrite(fd, (value(fd, at) + 1).to_bytes(8, "little"), at)
        fcntl.fcntl(fd, command, struct.pack("hhqqi4x", fcntl.F_UNLCK, 0, at, 8, 0))

    create(2 * PAGE)
    steps = race(step)
    assert steps == sum(value(open_on(0), at) for at in places)


def records():
    """A completed write is read whole, by more readers than a mount has threads."""
    latest, record = FORK.RawArray("q", [-1] * 20), b"x" * 1000

    def step(fd, rank, number):
        at = BASE + (number * len(latest) + rank) * len(record)
        os.pwrite(fd, record, at)
        latest[rank] = at
        data = os.pread(fd, len(record), random.choice([at for at in latest if at >= 0]))
        assert data == record, (len(data), data.count(0))

    create(0)
    race(step, len(latest))


def appends():
    """Completed appends show through a descriptor that uses the page cache."""
    written, reader = FORK.RawArray("q", 6), []

    def step(fd, rank, _):
        reader[:] = reader or [open_on(rank)]
        written[rank] += os.write(fd, b"x" * 100)
        os.stat(f"{MOUNTS[rank % 2]}/{NAME}")
        data = os.pread(reader[0], 100, BASE + sum(written) - 100)
        assert data == b"x" * 100, (len(data), data.count(0))

    create(0)
    race(step, flags=os.O_APPEND)


def truncations():
    """Under a lock even sendfile(2) has the current size, also once the file has no name."""
    (reader, writer), size = os.pipe(), FORK.RawValue("q", 1)

    def content():
        return bytes([size.value % 255 + 1]) * size.value

    def step(fd, _, number):
        with flock(fd):
            data = os.pread(fd, 32768, BASE) if number % 3 == 0 else os.read(reader, os.sendfile(writer, fd, BASE, 32768))
            assert data == content(), (len(data), size.value, set(data))
            size.value = random.randrange(1, 20000)
            os.pwrite(fd, content(), BASE)
            os.ftruncate(fd, BASE + size.value)

    create(0)
    fds = [open_on(0), open_on(1)]
    os.pwrite(fds[0], content(), BASE)
    race(step, 4)
    os.unlink(f"{MOUNTS[0]}/{NAME}")
    for number in range(10):
        step(fds[number % 2], 0, number)


def mappings():
    """The unlock writes the page back, without an msync."""
    create(PAGE)
    fds = [open_on(0), open_on(1)]
    for number, (fd, page) in enumerate([(fd, mmap.mmap(fd, PAGE, offset=BASE)) for fd in fds] * 10):
        with flock(fd):
            assert page[0] == number, (page[0], number)
            page[0] += 1


for scenario in sys.argv[5:]:
    NAME = f"{scenario}-{BASE}"
    globals()[scenario]()

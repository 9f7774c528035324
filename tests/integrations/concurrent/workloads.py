"""What the processes do. Each workload records events for the checks in history.py."""

import mmap
import multiprocessing
import random
import re
import time
import zlib
from contextlib import ExitStack, contextmanager
from time import monotonic
from typing import Any, Iterator

from access import Library, Mount
from history import Event

# Files are striped from here on, in units of STRIPE_BYTES.
HEAD_BYTES = 4 << 20
STRIPE_BYTES = 1 << 20
READ_BYTES_MAX = 1 << 20


class Corrupt(Exception):
    """Content that no history can explain."""


def document(number: int) -> bytes:
    return b"%08d" % number * (1 + number * 7919 % 1500)


def parse_number(data: bytes) -> int:
    if len(data) != 8 or not data.isdigit():
        raise Corrupt(f"{data!r} is not a number")
    return int(data)


def parse_document(data: bytes) -> int:
    if data != document(number := parse_number(data[:8])):
        raise Corrupt(f"document {number} has {len(data)} bytes, {data.count(0)} of them zero")
    return number


class Workload:
    """Each process has a forked copy, with its own `fs`, `host` and `rank`."""

    CAN_STRIPE = False
    fs: Mount | Library
    host: str
    rank: int

    def __init__(self, directory: str, processes: int, is_striped: bool) -> None:
        self.directory, self.processes, self.is_striped = directory, processes, is_striped
        self.events: list[Event] = []
        self.descriptors: dict[str, int] = {}
        self.sequence = 0

    def create(self) -> None:
        """Runs once, on a mount."""
        self.fs.mkdir(self.directory)
        self.file("create")
        self.prepare()
        self.sync()
        self.sync_directory(".")

    def prepare(self) -> None:
        """Writes the initial state."""

    def step(self) -> None:
        raise NotImplementedError

    def inspect(self) -> None:
        """Records the final state. Runs once on each host."""
        raise NotImplementedError

    def path(self, name: object) -> str:
        return f"{self.directory}/{name}"

    def file(self, mode: str = "update") -> int:
        """A descriptor of the shared file, which stays open between steps."""
        if mode not in self.descriptors:
            self.descriptors[mode] = self.fs.open(self.path("file"), mode)
        return self.descriptors[mode]

    def sync(self) -> None:
        with self.attempt("sync", None, None):
            for fd in self.descriptors.values():
                self.fs.fsync(fd)

    def close(self) -> None:
        with ExitStack() as stack:
            while self.descriptors:
                stack.callback(self.fs.close, self.descriptors.popitem()[1])

    @contextmanager
    def opened(self, name: str, mode: str) -> Iterator[int]:
        fd = self.fs.open(self.path(name), mode)
        try:
            yield fd
        finally:
            self.fs.close(fd)

    def sync_directory(self, name: str) -> None:
        """Afterwards its creator no longer defers claims in it."""
        with self.opened(name, "read") as fd:
            self.fs.fsync(fd)

    def read_all(self, fd: int) -> bytes:
        data = b""
        while more := self.fs.pread(fd, READ_BYTES_MAX, len(data)):
            data += more
        return data

    def read(self, name: str) -> bytes:
        with self.opened(name, "read") as fd:
            return self.read_all(fd)

    def save(self, name: str, data: bytes, syncs: bool = False) -> None:
        """Writes a temporary file, and renames it."""
        with self.opened(temporary := f"temporary.{self.rank}", "create") as fd:
            self.fs.pwrite(fd, data, 0)
            if syncs:
                self.fs.fsync(fd)
        self.fs.rename(self.path(temporary), self.path(name))

    def record(self, kind: str, key: Any, began: float, value: Any, failed: bool = False) -> None:
        self.events.append(Event(kind, key, value, began, monotonic(), self.host, self.rank, failed))

    @contextmanager
    def attempt(self, kind: str, key: Any, value: Any) -> Iterator[None]:
        """Records a change, also if it fails."""
        began, failed = monotonic(), True
        try:
            yield
            failed = False
        finally:
            self.record(kind, key, began, value, failed)


class Numbers(Workload):
    """Numbers at fixed places of one file. Some share a page, or if it is striped, each is in another stripe."""

    CAN_STRIPE = True
    SPACING = 3000
    keys = 4

    def offset(self, key: int) -> int:
        return HEAD_BYTES + (key - 1) * STRIPE_BYTES if self.is_striped else key * self.SPACING

    def prepare(self) -> None:
        for key in range(self.keys):
            Numbers.put(self, key, 0)

    def get(self, key: int) -> int:
        return parse_number(self.fs.pread(self.file(), 8, self.offset(key)))

    def put(self, key: int, value: int) -> None:
        self.fs.pwrite(self.file(), b"%08d" % value, self.offset(key))


class Fcntl(Numbers):
    """Counters, each under its own byte-range lock."""

    def lock(self, key: int, acquires: bool) -> None:
        self.fs.lockf(self.file(), acquires, self.SPACING, self.offset(key))

    def step(self) -> None:
        self.lock(key := random.randrange(self.keys), True)
        began, value = monotonic(), self.get(key) + 1
        # This lets faults begin between the read and the write.
        time.sleep(0.05 if random.random() < 0.05 else 0)
        try:
            self.put(key, value)
        finally:
            self.record("increment", key, began, value, failed=True)
        self.lock(key, False)
        self.events[-1] = self.events[-1]._replace(failed=False)

    def inspect(self) -> None:
        for key in range(self.keys):
            self.record("total", key, monotonic(), self.get(key))


class Flock(Fcntl):
    """Counters under one lock of the whole file."""

    def lock(self, key: int, acquires: bool) -> None:
        self.fs.flock(self.file(), acquires)


class Mapped(Fcntl):
    """Mapped counters: lock the page, increment, msync, unlock."""

    SPACING = mmap.PAGESIZE

    def get(self, key: int) -> int:
        return parse_number(self.fs.load(self.file(), 8, self.offset(key)))

    def put(self, key: int, value: int) -> None:
        self.fs.store(self.file(), b"%08d" % value, self.offset(key))


class Mixed(Mapped):
    """A counter is written with pwrite, and then its page through the mapping. Meanwhile others read it without the lock."""

    CAN_STRIPE = False

    def prepare(self) -> None:
        super().prepare()
        Numbers.put(self, self.keys, 0)

    def step(self) -> None:
        for key in range(self.keys):
            self.fs.pread(self.file(), 8, self.offset(key))
        super().step()

    def put(self, key: int, value: int) -> None:
        Numbers.put(self, key, value)
        self.fs.store(self.file(), b"mapped", self.offset(key) + 8)


class Sendfile(Flock):
    """The counter is the number of entries that sendfile finds in a growing file, so a lock must make both pages and size current."""

    keys = 1

    def offset(self, key: int) -> int:
        return HEAD_BYTES - 80 if self.is_striped else 4000

    def get(self, key: int) -> int:
        data = self.fs.sendfile(self.file(), READ_BYTES_MAX, self.offset(key))
        if 0 in data or len(data) != 8 * (parse_number(data[-8:]) + 1):
            raise Corrupt(f"{len(data)} bytes, {data.count(0)} of them zero, end in {data[-8:]!r}")
        return len(data) // 8 - 1

    def put(self, key: int, value: int) -> None:
        self.fs.pwrite(self.file(), b"%08d" % value, self.offset(key) + 8 * value)


class Ledger(Flock):
    """A counter that is saved by a rename, under a lock of another file."""

    CAN_STRIPE = False
    keys = 1

    def prepare(self) -> None:
        self.save("ledger", document(0), syncs=True)

    def get(self, key: int) -> int:
        value = parse_document(self.read("ledger"))
        time.sleep(random.choice([0, 0.05]))
        return value

    def put(self, key: int, value: int) -> None:
        self.save("ledger", document(value), syncs=random.random() < 0.1)


class Overwrite(Numbers):
    """Each process overwrites its own number and reads those of the others, without locks."""

    @property
    def keys(self) -> int:
        return self.processes

    def step(self) -> None:
        if random.random() < 0.4:
            self.sequence += 1
            with self.attempt("put", self.rank, self.sequence):
                self.put(self.rank, self.sequence)
        key = random.randrange(self.keys)
        self.record("get", key, monotonic(), self.get(key))

    def inspect(self) -> None:
        for key in range(self.keys):
            self.record("get", key, monotonic(), self.get(key))
        self.record("digest", None, monotonic(), [self.get(key) for key in range(self.keys)])


class Replace(Overwrite):
    """The same with a file for each process, which is saved by a rename."""

    CAN_STRIPE = False

    def prepare(self) -> None:
        for key in range(self.keys):
            self.put(key, 0)

    def get(self, key: int) -> int:
        return parse_document(self.read(str(key)))

    def put(self, key: int, value: int) -> None:
        self.save(str(key), document(value))


class Append(Overwrite):
    """All processes append numbered lines to one log, and look for each other's last line."""

    CAN_STRIPE = False

    def prepare(self) -> None:
        pass

    def put(self, key: int, value: int) -> None:
        self.fs.append(self.file("append"), b"<%d %08d %s\n" % (key, value, b"x" * random.randrange(100)))

    def get(self, key: int) -> int:
        if 0 in (data := self.read_all(self.file("read"))):
            raise Corrupt(f"zeros at {data.index(0)} of {len(data)} bytes")
        _, found, rest = data.rpartition(b"\n")[0].rpartition(b"<%d " % key)
        return parse_number(rest[:8]) if found else 0

    def inspect(self) -> None:
        lines = [re.fullmatch(rb"<(\d+) (\d{8}) x*\n", line) for line in self.read("file").splitlines(keepends=True)]
        if None in lines:
            raise Corrupt(f"line {lines.index(None)} is torn")
        for key in range(self.keys):
            self.record("log", key, monotonic(), [int(line[2]) for line in lines if int(line[1]) == key])


class Records(Workload):
    """Interleaved, unaligned records in a growing file. Each is a register, whose value is 1 if it is whole."""

    CAN_STRIPE = True
    BYTES = 1000

    def __init__(self, directory: str, processes: int, is_striped: bool) -> None:
        super().__init__(directory, processes, is_striped)
        self.counts = multiprocessing.RawArray("q", processes)
        self.start = HEAD_BYTES - 50_500 if is_striped else 0

    def content(self, index: int) -> bytes:
        return b"%08d" % index * (self.BYTES // 8)

    def step(self) -> None:
        # Rows are skipped, so that slow processes write at the end of the file too.
        self.sequence = max(self.sequence + 1, *self.counts)
        index = (self.sequence - 1) * self.processes + self.rank
        with self.attempt("put", index, 1):
            self.fs.pwrite(self.file(), self.content(index), self.start + index * self.BYTES)
        self.counts[self.rank] = self.sequence
        index = random.choice([(count - 1) * self.processes + rank for rank, count in enumerate(self.counts) if count])
        began, offset = monotonic(), self.start + index * self.BYTES
        is_within_size = random.random() < 0.8 or self.fs.size(self.file()) >= offset + self.BYTES
        self.record("get", index, began, int(is_within_size and self.fs.pread(self.file(), self.BYTES, offset) == self.content(index)))

    def inspect(self) -> None:
        began, data = monotonic(), self.read("file")
        self.record("digest", None, began, [len(data), zlib.crc32(data)])
        for index in range(max(self.counts) * self.processes):
            self.record("get", index, began, int(data.startswith(self.content(index), self.start + index * self.BYTES)))


class Rewrite(Workload):
    """One process truncates a file and writes it again, as cp does. Readers may find it short, but not padded with zeros."""

    # Tolerated for each process, since a preempted reader can still see zeros (docs/limits.md).
    PADDED_READS_MAX = 3
    padded_reads = 0

    def step(self) -> None:
        if self.rank == 0:
            with self.opened("file", "create") as fd:
                self.fs.pwrite(fd, b"x" * 4096 * random.randrange(1, 4), 0)
        elif 0 in (data := self.read("file")):
            self.padded_reads += 1
            if self.padded_reads > self.PADDED_READS_MAX:
                raise Corrupt(f"zeros at {data.index(0)} of {len(data)} bytes")

    def inspect(self) -> None:
        self.record("digest", None, monotonic(), zlib.crc32(self.read("file")))


class Claims(Workload):
    """All processes claim the same names in the same order."""

    def take(self, name: str) -> None:
        raise NotImplementedError

    def claim(self, name: str, refusal: type[OSError]) -> bool:
        began, has_won = monotonic(), None
        try:
            self.take(name)
            has_won = True
        except refusal:
            has_won = False
        finally:
            self.record("claim", name, began, has_won, failed=has_won is None)
        return has_won

    def step(self) -> None:
        self.sequence += 1
        if self.claim(str(self.sequence), FileExistsError):
            # The others catch up, and race for the next name.
            time.sleep(0.03)

    def inspect(self) -> None:
        self.record("names", None, monotonic(), sorted(self.fs.listdir(self.directory)))


class Mkdir(Claims):
    def take(self, name: str) -> None:
        self.fs.mkdir(self.path(name))


class Exclusive(Claims):
    def take(self, name: str) -> None:
        self.fs.close(self.fs.open(self.path(name), "exclusive"))


class Link(Claims):
    """Rivals link the same file, or different ones."""

    def prepare(self) -> None:
        self.save("other", b"", syncs=True)

    def take(self, name: str) -> None:
        self.fs.link(self.path(random.choice(["file", "other"])), self.path(name))


class Rename(Claims):
    """Files that exist from the start are claimed within their directory."""

    FILES = 120

    def prepare(self) -> None:
        for number in range(self.FILES):
            self.fs.close(self.fs.open(self.path(number), "create"))

    def take(self, name: str) -> None:
        self.fs.rename(self.path(name), self.path(f"{name}.{self.rank}"))

    def step(self) -> None:
        self.sequence += 1
        if self.claim(str(self.sequence % self.FILES), FileNotFoundError):
            time.sleep(0.2)

    def inspect(self) -> None:
        self.record("names", None, monotonic(), sorted(name.split(".")[0] for name in self.fs.listdir(self.directory) if "." in name))


class Queue(Claims):
    """Jobs are delivered as to a maildir, and claimed by a rename."""

    BACKLOG = 8

    def prepare(self) -> None:
        for name in ["new", "taken"]:
            self.fs.mkdir(self.path(name))
            self.sync_directory(name)

    def take(self, name: str) -> None:
        self.fs.rename(self.path(f"new/{name}"), self.path(f"taken/{name}.{self.rank}"))

    def step(self) -> None:
        jobs = sorted(self.fs.listdir(self.path("new")))
        if len(jobs) < self.BACKLOG:
            self.sequence += 1
            job = self.sequence * self.processes + self.rank
            with self.attempt("deliver", str(job), None):
                self.save(f"new/{job}", document(job))
        elif self.claim(jobs[0], FileNotFoundError) and parse_document(self.read(f"taken/{jobs[0]}.{self.rank}")) != int(jobs[0]):
            raise Corrupt(f"job {jobs[0]} has the content of another")

    def inspect(self) -> None:
        taken = sorted(name.split(".")[0] for name in self.fs.listdir(self.path("taken")))
        self.record("names", None, monotonic(), taken)
        self.record("jobs", None, monotonic(), taken + sorted(self.fs.listdir(self.path("new"))))


WORKLOADS = {
    kind.__name__.lower(): kind
    for kind in [Fcntl, Flock, Mapped, Mixed, Sendfile, Ledger, Overwrite, Replace, Append, Records]
    + [Mkdir, Exclusive, Link, Rename, Queue, Rewrite]
}

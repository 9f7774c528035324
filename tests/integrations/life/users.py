"""The users' work. Each call goes to a mount and then to the model, and all of it is synced at the end."""

import errno
import os
import shutil
import subprocess
import time
from pathlib import Path
from random import Random
from typing import Callable

from model import TENANTS
from specimens import acl, sync
from testbed import HEAD_BYTES

LABELLING_SECONDS = 30

# Takes the root of the mount or of the model.
Call = Callable[[Path], object]
FILES_MAX = 12
# Checks read all of a striped file, in each snapshot.
STRIPED_MAX = 1


def write(path: Path, data: bytes, offset: int = 0) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:
        file.seek(offset)
        file.write(data)


def move(source: Path, target: Path) -> None:
    """The tenants' quotas and snapshots may forbid a rename. Unlike shutil, mv(1) then keeps the holes."""
    subprocess.run(["mv", "--no-target-directory", source, target], check=True)


def choose(rng: Random, model: Path) -> tuple[str, Call]:
    """A call that succeeds on the model as it is. Hard links stay within a tenant."""
    tenant = rng.choice(TENANTS)
    paths = sorted(path.relative_to(model) for path in (model / tenant).rglob("*"))
    links = [path for path in paths if (model / path).is_symlink()]
    files = [path for path in paths if (model / path).is_file()]
    directories = [path for path in paths if (model / path).is_dir()]
    new = rng.choice([Path(tenant), *directories]) / f"{rng.choice(['n', 'a b', 'ü'])}{rng.getrandbits(32):08x}"
    data = rng.randbytes(rng.choice([0, 100, 5000, 70_000, 200_000]))
    calls: dict[str, Call] = {}
    if len(files) < FILES_MAX:
        calls[f"create {new}"] = calls[f"write {new}"] = calls[f"make {new}"] = lambda root: write(root / new, data)
        calls[f"mkdir {new}"] = lambda root: (root / new).mkdir()
    if not links:
        calls[f"symlink {new}"] = lambda root: (root / new).symlink_to("nowhere")
    if files:
        file, other, number = rng.choice(files), rng.choice(files), rng.randrange(1000)
        inode, mode = (model / file).stat(), rng.choice([0o600, 0o644, 0o755])
        offset = rng.randrange(inode.st_size + 1)
        calls[f"overwrite {file} at {offset}"] = lambda root: write(root / file, data, offset)
        calls[f"append to {file}"] = lambda root: write(root / file, data, inode.st_size)
        calls[f"truncate {file} to {offset}"] = lambda root: os.truncate(root / file, offset)
        calls[f"unlink {file}"] = lambda root: (root / file).unlink()
        calls[f"rename {file} to {new}"] = lambda root: (root / file).rename(root / new)
        calls[f"replace {other} by {file}"] = lambda root: (root / file).rename(root / other)
        calls[f"link {file} as {new}"] = lambda root: os.link(root / file, root / new)
        calls[f"chmod {file}"] = lambda root: (root / file).chmod(mode)
        calls[f"setxattr {file}"] = lambda root: os.setxattr(root / file, "user.tag", b"%d" % number)
        if sum(path.is_file() and path.stat().st_size > HEAD_BYTES for path in model.rglob("*")) < STRIPED_MAX:
            calls[f"stripe {file}"] = lambda root: write(root / file, data + bytes([1]) * 8192, HEAD_BYTES - 4096)
        # A copy would have another owner.
        if inode.st_nlink == 1 and inode.st_uid == 0:
            elsewhere = Path(rng.choice(TENANTS), new.name)
            calls[f"move {file} to {elsewhere}"] = lambda root: move(root / file, root / elsewhere)
        calls[f"chown {file}"] = lambda root: os.chown(root / file, number, number + 1)
    if directories:
        directory, user = rng.choice(directories), rng.randrange(1, 1000)
        calls[f"setfacl {directory}"] = lambda root: os.setxattr(root / directory, "system.posix_acl_access", acl(user))
        if rng.random() < 0.5:
            calls[f"remove {directory}"] = lambda root: shutil.rmtree(root / directory)
        if directory not in new.parents:
            calls[f"rename {directory} to {new}"] = lambda root: (root / directory).rename(root / new)
    return rng.choice(list(calls.items()))


def sync_all(mount: Path, model: Path) -> None:
    for path in [model, *model.rglob("*")]:
        if not path.is_symlink():
            sync(mount / path.relative_to(model))


def call_between_labellings(call: Call, mount: Path) -> None:
    """A rename within a tenant can fail with EXDEV while its labels are set or removed."""
    deadline = time.monotonic() + LABELLING_SECONDS
    while True:
        try:
            call(mount)
            return
        except OSError as error:
            if error.errno != errno.EXDEV or time.monotonic() > deadline:
                raise
        time.sleep(0.2)


def work(rng: Random, mount: Path, model: Path, count: int, log: Path) -> None:
    for _ in range(count):
        text, call = choose(rng, model)
        with open(log, "a") as file:
            print(f"{mount}: {text}", file=file)
        call_between_labellings(call, mount)
        call(model)
    sync_all(mount, model)

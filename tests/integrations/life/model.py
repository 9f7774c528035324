"""The tester's own record of a volume: local directories that got the same calls, and copies of them for the snapshots."""

import shutil
import subprocess
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from tempfile import mkdtemp

from specimens import Tree, describe

# The directories in the root. They get quotas and snapshots of their own.
TENANTS = ["alice", "bob", "carol"]


def copy(source: Path, target: Path) -> None:
    """Replaces `target`."""
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "--archive", source, target], check=True)


@dataclass
class State:
    """A volume or a tenant's directory at one moment."""

    # A tenant, or "" for the volume.
    scope: str
    files: Path

    @cached_property
    def tree(self) -> Tree:
        return describe(self.files)


class Model:
    def __init__(self, home: Path) -> None:
        self.home, self.files = home, home / "live"
        self.snapshots: dict[str, State] = {}
        # The limits in bytes, by tenant.
        self.quotas: dict[str, int] = {}
        self.files.mkdir(parents=True)

    def state(self, scope: str = "") -> State:
        copy(self.files / scope, files := Path(mkdtemp(dir=self.home)))
        return State(scope, files)

    def become(self, state: State) -> None:
        copy(state.files, self.files / state.scope)

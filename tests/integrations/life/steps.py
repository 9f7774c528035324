"""All steps, and which of them a seed takes."""

from random import Random

import administration  # noqa: F401
import failures  # noqa: F401
import layouts  # noqa: F401
import recipes  # noqa: F401
import replication  # noqa: F401
import snapshots  # noqa: F401
import test_checks  # noqa: F401
from life import STEPS

# So many consecutive seeds share the steps among them.
SEEDS_PER_TURN = 3
LAST_STEP = "free_space"


def plan(seed: int) -> list[str]:
    turn, part = divmod(seed, SEEDS_PER_TURN)
    names = sorted(set(STEPS) - {"test_checks", LAST_STEP})
    return Random(turn).sample(names, len(names))[part::SEEDS_PER_TURN]


def is_run(command: str, lines: list[list[str]]) -> bool:
    """Whether one of the command lines begins as `command` does, and has its other words in order."""
    words = command.split()
    return any(line[:1] == words[:1] and all(word in rest for word in words) for line in lines for rest in [iter(line)])

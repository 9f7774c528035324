"""Lives the life of two clusters that geo-replication joins: users' work, administration, faults and recoveries. Needs root.

Each round has the next seed and new clusters. A seed fixes their layout and the steps, but not the timing. After each step the tester does
what `status` advises until both sites are well and their jobs have ended, and compares them with its model. A round that fails leaves
its logs, commands and model.
"""

import argparse
import faulthandler
import math
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / tester) for tester in ["concurrent", "damage"]]

from cluster import NAMESPACES
from judge import require
from life import STEPS, Life, Skip
from sites import typed
from steps import LAST_STEP, is_run, plan

# A step that takes longer hangs in a system call.
STEP_SECONDS_MAX = 1200


def step_names(text: str) -> list[str]:
    if not set(names := text.split(",")) <= set(STEPS):
        raise argparse.ArgumentTypeError(f"choose from {', '.join(STEPS)}")
    return names


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the brickraft program to test")
    parser.add_argument("--seed", type=int, default=1, help="of the first round")
    parser.add_argument("--seconds", type=float, default=60, help="only a round's last step starts after this time; 0: one whole round")
    parser.add_argument("--steps", type=step_names, help=f"instead of the seed's: {', '.join(STEPS)}")
    parser.add_argument("--hold", action="store_true", help="after a failure, keep the clusters running until Ctrl-C")
    parser.add_argument("--round", nargs=2, help=argparse.SUPPRESS)
    return parser.parse_args()


def run_step(life: Life, name: str, seed: str) -> None:
    print(f"  {time.strftime('%T', time.gmtime())} {name}")
    with open(life.source.work / "commands.txt", "a") as log:
        print(f"=== {name}", file=log)
    faulthandler.dump_traceback_later(STEP_SECONDS_MAX, exit=True)
    # A step makes the same choices if others are left out.
    life.rng.seed(seed)
    life.everyday()
    typed.clear()
    try:
        STEPS[name].run(life)
    except Skip:
        return print("      skipped: it does not fit the layout")
    missing = [command for command in STEPS[name].commands if not is_run(command, typed)]
    require(not missing, f"the step has not run {missing}")
    life.check()


def run_round(args: argparse.Namespace, work: Path, deadline: float) -> None:
    print(f"seed {args.seed}")
    faulthandler.dump_traceback_later(STEP_SECONDS_MAX, exit=True)
    life, turns = Life(args.program, work), Counter[str]()
    life.rng.seed(args.seed)
    life.begin()
    for name in args.steps or plan(args.seed):
        if turns and time.monotonic() > deadline:
            break
        turns[name] += 1
        run_step(life, name, f"{args.seed} {name} {turns[name]}")
    if not args.steps:
        run_step(life, LAST_STEP, str(args.seed))


def run_rounds(args: argparse.Namespace) -> None:
    seed, deadline = args.seed, time.monotonic() + args.seconds
    while seed == args.seed or time.monotonic() < deadline:
        work, command = Path(tempfile.mkdtemp(prefix="brickraft-life-")), [sys.executable, "-Bu", *sys.argv, f"--seed={seed}"]
        if subprocess.run([*NAMESPACES, *command, "--round", work, str(deadline if args.seconds else math.inf)]).returncode:
            for log in sorted(work.glob("*.log")):
                print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-5:], sep="\n", file=sys.stderr)
            sys.exit(f"Logs, commands.txt and the model are in {work}\nReplay: {shlex.join(command)} --seconds=0")
        shutil.rmtree(work)
        seed += 1


def main() -> None:
    args, is_clean = parse_arguments(), False
    if not args.round:
        os.environ["PATH"] += ":/usr/sbin:/sbin"
        return run_rounds(args)
    assert os.getpid() == 1, "a round needs namespaces of its own"
    os.umask(0o022)
    try:
        run_round(args, Path(args.round[0]), float(args.round[1]))
        is_clean = True
    except Exception:
        traceback.print_exc()
        if args.hold:
            faulthandler.cancel_dump_traceback_later()
            print("Holding. To look around: nsenter --all --target PID-OF-A-SERVER")
            signal.pause()
    finally:
        # The servers and mounts end with this process, which is their namespace's init.
        os._exit(not is_clean)


if __name__ == "__main__":
    main()

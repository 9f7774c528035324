"""Runs several processes on each of several hosts of one volume, injects faults, and checks what their calls saw. Needs root.

Each round has the next seed and a new cluster, and a phase for each fault. A seed fixes the layout, the order of the faults and their
workloads, but not the timing. A round that fails leaves its logs and histories.
"""

import argparse
import itertools
import math
import os
import random
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path
from typing import Callable, Collection

from cluster import DEFAULT_SESSION_SECONDS, NAMESPACES, Cluster, has_fuse_over_io_uring
from faults import FAULTS, Phase
from history import History, violations
from workers import Workers
from workloads import WORKLOADS

# These also run in each phase in which a session expires, unless workloads run alone.
NEED_FENCING = ["ledger", "mkdir"]
# Not supported yet: a reply cache that outlasts all bricks of a group (docs/promises/volumes.md).
NEED_REPLY_CACHE = ["append", "link", "rename", "queue"]
SHORT_SESSION_SECONDS = 6
# The limit of network.session-timeout.
SESSION_SECONDS_MAX = 45


def subset_of(choices: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        if not set(names := text.split(",")) <= set(choices):
            raise argparse.ArgumentTypeError(f"choose from {','.join(choices)}")
        return names

    return parse


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the brickraft program to test")
    parser.add_argument("--seed", type=int, default=1, help="of the first round")
    parser.add_argument("--seconds", type=float, default=60, help="no phase starts after this time; 0: one whole round")
    parser.add_argument("--faults", type=subset_of(FAULTS), default=",".join(FAULTS), help="one that is named twice occurs twice")
    parser.add_argument("--workloads", type=subset_of(WORKLOADS), default=",".join(WORKLOADS), help="the phases take them in turn")
    parser.add_argument("--per-phase", type=int, default=3, help="workloads that run together")
    parser.add_argument("--mounts", type=int, help="instead of the seed's two or three")
    parser.add_argument("--library", type=os.path.abspath, help="target/debug/deps/integrations-HASH, to add a host that uses brickraft-client")
    parser.add_argument("--slowdown", type=int, default=1, help="multiplies sessions, pauses and time limits, for QEMU")
    parser.add_argument("--round", nargs=2, help=argparse.SUPPRESS)
    return parser.parse_args()


def report(workers: Workers, history: History) -> bool:
    """Prints the first violation of each kind, and returns whether there is none."""
    found, steps = list(violations(history)), sum(control.steps for control in workers.controls)
    print(f"    {'BAD' if found else 'ok '} {workers.name}: {steps} steps, {len(history.of('error'))} errors")
    for kind, count in Counter(kind for kind, _ in found).items():
        print(f"        {count} x {kind}: {next(detail for other, detail in found if other == kind)}")
    return not found


def start_cluster(args: argparse.Namespace, work: Path) -> Cluster:
    cluster, session = Cluster(args.program, work, args.slowdown), SHORT_SESSION_SECONDS if args.seed % 2 else DEFAULT_SESSION_SECONDS
    cluster.start(groups=1 + args.seed % 3, session_seconds=min(session * args.slowdown, SESSION_SECONDS_MAX))
    for number in range(args.mounts or 3 - args.seed % 2):
        cluster.add_mount("io_uring" if number != 1 and has_fuse_over_io_uring() else "noio_uring")
    if args.library:
        cluster.add_library(args.library)
    print(f"seed {args.seed}: {cluster.groups} groups, sessions of {cluster.session_seconds} s, hosts", *(it.name for it in cluster.hosts))
    return cluster


def run_round(args: argparse.Namespace, work: Path, deadline: float) -> bool:
    random.seed(args.seed)
    cluster, is_clean = start_cluster(args, work), True
    variants = [(name, False) for name in args.workloads] + [(name, True) for name in args.workloads if WORKLOADS[name].CAN_STRIPE]
    turns = itertools.cycle(random.sample(variants, len(variants)))
    faults = args.faults if args.seed == 1 else random.sample(args.faults, len(args.faults))
    # Each variant gets a turn.
    padding = ["none"] * (math.ceil(len(variants) / args.per_phase) - len(faults))
    for number, fault in enumerate(faults + padding):
        if number and time.monotonic() > deadline:
            break
        phase = Phase(cluster, [], random.choice(cluster.hosts), starts_alone="-" in fault and random.random() < 0.5)
        print(f"  {time.strftime('%T', time.gmtime())} ({time.monotonic():.1f}) {fault}", f"of {phase.victim.name}" if "-" in fault else "")
        chosen = set(itertools.islice(turns, args.per_phase))
        if fault.startswith("long") and args.per_phase > 1:
            chosen |= {(name, False) for name in NEED_FENCING if name in args.workloads}
        if fault.endswith(("restart", "restore")):
            chosen = {variant for variant in chosen if variant[0] not in NEED_REPLY_CACHE}
        for name, is_striped in sorted(chosen):
            phase.workloads.append(Workers(cluster, WORKLOADS[name], f"{number}-{name}{'-striped' * is_striped}", is_striped))
            phase.workloads[-1].create(phase.victim if phase.victim in cluster.mounts() else cluster.mounts()[0])
        phase.run(FAULTS[fault])
        if phase.outage.host:
            print(f"    outage at {phase.outage.began:.4f}..{phase.outage.ended:.4f}")
        for workers in phase.workloads:
            is_clean &= report(workers, History(workers.finish(), phase.outage))
    return is_clean


def run_rounds(args: argparse.Namespace) -> None:
    seed, deadline = args.seed, time.monotonic() + args.seconds
    while seed == args.seed or time.monotonic() < deadline:
        work, command = Path(tempfile.mkdtemp(prefix="brickraft-concurrent-")), [sys.executable, "-Bu", *sys.argv, f"--seed={seed}"]
        if subprocess.run([*NAMESPACES, *command, "--round", work, str(deadline if args.seconds else math.inf)]).returncode:
            for log in sorted(work.glob("*.log")):
                print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-10:], sep="\n", file=sys.stderr)
            sys.exit(f"Logs, histories and bricks are in {work}\nReplay: {shlex.join(command)} --seconds=0")
        shutil.rmtree(work)
        seed += 1


def main() -> None:
    args, is_clean = parse_arguments(), False
    if not args.round:
        os.environ["PATH"] += ":/usr/sbin:/sbin"
        return run_rounds(args)
    assert os.getpid() == 1, "a round needs namespaces of its own"
    try:
        is_clean = run_round(args, Path(args.round[0]), float(args.round[1]))
    except Exception:
        traceback.print_exc()
    finally:
        # A normal exit would wait for hung workers. They end with this process, which is their namespace's init.
        os._exit(not is_clean)


if __name__ == "__main__":
    main()

"""Damages one copy of a volume in every way that it can enumerate, and checks that nothing is lost. Needs root.

sample, pairs, full   damage to what a walk of a brick finds; see plans.py. `full` takes weeks without filters
replays               the same, for faults that were found in one scenario
interruptions         the same, with crashes in the middle of the repairs
blocks                damage to each used metadata block of an ext4 and an XFS image, with and without fsck
power-cuts            power cuts under load, without damage
upgrade               the same while a volume of the --released program is upgraded

Each round has a new cluster. Filters are lists of shell patterns, separated by commas. checks.py explains the kinds of violation.
"""

import argparse
import itertools
import math
import os
import pickle
import random
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Callable, Iterable, Iterator

sys.path.append(str(Path(__file__).resolve().parents[1] / "concurrent"))

from blocks import FSCK, damage_block, save_cluster
from checks import Violation
from cluster import NAMESPACES
from damages import DAMAGES
from interruptions import INTERRUPT
from plans import PLANS, SAMPLE
from power_cuts import cut_power, upgrade
from scenarios import INTERRUPTIONS, SCENARIOS, Case, Scenario, damage_files, owner_of, survey
from targets import SHARED

ROUND_SECONDS_MAX = 900
CUTS_PER_ROUND = 10


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the brickraft program to test")
    parser.add_argument("mode", choices=[*PLANS, "blocks", "power-cuts", "upgrade"])
    parser.add_argument("--target", default="*", help="FEATURE:PATH:PART, as --list prints them")
    parser.add_argument("--damage", default="*", help=",".join(DAMAGES))
    for field, values in zip(Scenario._fields, zip(*SCENARIOS)):
        parser.add_argument(f"--{field}", default="*", help=",".join(map(str, dict.fromkeys(values))))
    parser.add_argument("--list", action="store_true", help="only print the cases")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, help="at most so many for each level or file system")
    parser.add_argument("--skip", type=int, default=0, help="leave out the first so many for each level or file system")
    parser.add_argument("--shuffle", action="store_true", help="with --rounds: a random choice of the rounds")
    parser.add_argument("--seconds", type=float, help="start random rounds for so long, in equal parts for the levels or file systems")
    parser.add_argument("--jobs", type=int, default=1, help="rounds that run at once")
    parser.add_argument("--released", type=os.path.abspath, help="the program of release 0.4.0")
    parser.add_argument("--cuts", type=int, default=100)
    parser.add_argument("--saved", type=Path, help="the directory of an earlier run of `blocks`, to use its images")
    return parser.parse_args()


def run_job(work: Path) -> None:
    """Runs a round as the init of its namespaces. The results are saved as they come, in case it hangs."""
    assert os.getpid() == 1, "a round needs namespaces of its own"
    function, arguments = pickle.loads((work / "job").read_bytes())

    def save(result: Case | Violation) -> None:
        with open(work / "results", "ab") as file:
            pickle.dump(result, file)

    try:
        for result in function(*arguments):
            save(result)
    except Exception as error:
        (work / "tester.log").write_text(traceback.format_exc())
        save(Violation(SHARED, "stuck", f"{type(error).__name__}: {error}"))
    # A normal exit would wait for hung threads.
    os._exit(0)


class Tester:
    def __init__(self, args: argparse.Namespace) -> None:
        self.args, self.work, self.rounds = args, Path(tempfile.mkdtemp(prefix="brickraft-damage-")), itertools.count(1)
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)
        self.failures = 0
        # The rounds that --seconds has left out, and those that were planned.
        self.left_out, self.planned = 0, 0

    def selects(self, item: Case | Scenario) -> bool:
        fields = ["target", "damage"] if isinstance(item, Case) else item._fields
        return all(any(fnmatchcase(str(getattr(item, it)), pattern) for pattern in getattr(self.args, it).split(",")) for it in fields)

    def run(self, title: str, function: Callable[..., Iterator[Case | Violation]], *arguments: object) -> tuple[list[Case], list[Violation]]:
        (work := self.work / str(next(self.rounds))).mkdir()
        (work / "job").write_bytes(pickle.dumps((function, (self.args.program, work, *arguments))))
        (work / "results").touch()
        began, results = time.monotonic(), list[Case | Violation]()
        try:
            subprocess.run([*NAMESPACES, sys.executable, "-B", __file__, "--job", work], timeout=ROUND_SECONDS_MAX, check=True)
        except subprocess.SubprocessError as error:
            results.append(Violation(SHARED, "stuck", f"the round has ended with {type(error).__name__}"))
        with open(work / "results", "rb") as file:
            while file.peek(1):
                results.append(pickle.load(file))
        cases, violations = [it for it in results if isinstance(it, Case)], [it for it in results if isinstance(it, Violation)]
        print(f"round {work.name}: {title}: {len(cases)} cases, {time.monotonic() - began:.0f} s", flush=True)
        shutil.rmtree(work / "model" if violations else work, ignore_errors=True)
        return cases, violations

    def each(self, run_round: Callable[..., None], rounds: Iterable[tuple[object, ...]], parts: int = 1) -> None:
        """Runs one of the `parts` that share --seconds."""
        if self.args.shuffle or self.args.seconds:
            rounds = random.sample(rounds := list(rounds), len(rounds))
        deadline = time.monotonic() + (self.args.seconds or math.inf) / parts

        def run_in_time(arguments: tuple[object, ...]) -> bool:
            if is_in_time := time.monotonic() < deadline:
                run_round(*arguments)
            return is_in_time

        with ThreadPoolExecutor(self.args.jobs) as pool:
            have_run = list(pool.map(run_in_time, list(rounds)[self.args.skip :][: self.args.rounds]))
        self.left_out += have_run.count(False)
        self.planned += len(have_run)

    def report(self, kind: str, violations: list[Violation], *replay: str) -> None:
        """Counts one case. Its line has the first violation of each kind."""
        first = {it.kind: " ".join(it.detail.split())[:200] for it in reversed(violations)}
        self.counts[kind].update(first.keys() or ["ok"])
        if first:
            self.failures += 1
            print(f"  BAD {'; '.join(f'{name}: {detail}' for name, detail in first.items())} | $REPLAY {shlex.join(replay)}")

    def select_cases(self, cases: list[Case]) -> list[Case]:
        cases = list(filter(self.selects, cases))
        if self.args.list:
            print(*(f"{case.target} {case.damage}" for case in cases), sep="\n")
        return [] if self.args.list else cases

    def damage_files(self, scenario: Scenario, cases: list[Case]) -> None:
        flags = [f"--{field}={value}" for field, value in scenario._asdict().items()]
        applied, violations = self.run(" ".join(flags), damage_files, scenario, cases)
        for number, case in enumerate(cases):
            kind = f"{case.feature}:{case.label}"
            if case not in applied:
                self.counts[kind]["not applied"] += 1
                print(f"  not applied: {case.target} {case.damage}")
                continue
            # Where several shared files are damaged, none of them can be blamed.
            own = [it for it in violations if len(cases) == 1 or it.owner == owner_of(number, case) != SHARED]
            violations = [it for it in violations if it not in own]
            self.report(kind, own, "full", f"--target={case.target}", f"--damage={case.damage}", *flags)
        self.report("the rest of the volume", violations, *(word for word in sys.argv[1:] if os.path.abspath(word) != self.args.program))

    def files(self) -> None:
        is_interrupted = self.args.mode == "interruptions" or self.args.use == INTERRUPT
        scenarios = list(filter(self.selects, INTERRUPTIONS if is_interrupted else SCENARIOS))
        if self.args.mode == "sample":
            scenarios = SAMPLE if scenarios == SCENARIOS else random.sample(scenarios, min(len(scenarios), len(SAMPLE)))
        for level in (levels := sorted({it.level for it in scenarios}, reverse=True)):
            cases, violations = self.run(f"survey of level {level}", survey, level)
            self.report("survey", violations, "full", "--list", f"--level={level}")
            plan = PLANS[self.args.mode]([it for it in scenarios if it.level == level], self.select_cases(cases))
            self.each(self.damage_files, plan, len(levels))

    def blocks(self) -> None:
        for file_system in FSCK:
            if not (saved := (self.args.saved or self.work).resolve() / file_system).exists():
                saved.mkdir(parents=True)
                cases, violations = self.run(f"survey of {file_system}", save_cluster, saved, file_system)
                self.report("survey", violations, "blocks", "--list")
                (saved / "cases").write_bytes(pickle.dumps(cases))
            cases = self.select_cases(pickle.loads((saved / "cases").read_bytes()))
            self.each(self.damage_block, ((saved, case) for case in random.sample(cases, len(cases))), len(FSCK))

    def damage_block(self, saved: Path, case: Case) -> None:
        flags = [f"--target={case.target}", f"--damage={case.damage}"]
        applied, violations = self.run(" ".join(flags), damage_block, saved, case)
        kind = f"{case.target.split('/')[0]}:{case.part}"
        if applied or violations:
            self.report(kind, violations, "blocks", f"--saved={saved.parent}", *flags)
        else:
            self.counts[kind]["same disk as another case"] += 1

    def power_cuts(self) -> None:
        def run_round(seed: int, done: int) -> None:
            cuts = min(CUTS_PER_ROUND, self.args.cuts - done)
            _, violations = self.run(f"{cuts} power cuts", cut_power, seed, cuts)
            self.report("power cuts", violations, "power-cuts", f"--seed={seed}", f"--cuts={cuts}")

        self.each(run_round, enumerate(range(0, self.args.cuts, CUTS_PER_ROUND), self.args.seed))

    def upgrade(self) -> None:
        def run_round(seed: int) -> None:
            _, violations = self.run("an upgrade with power cuts", upgrade, seed, self.args.released)
            self.report("upgrade", violations, "upgrade", f"--released={self.args.released}", f"--seed={seed}", "--rounds=1")

        self.args.released or sys.exit("`upgrade` needs --released")
        # Two and three copies, on ext4 and XFS.
        self.each(run_round, ((self.args.seed + number,) for number in range(4)))


def main() -> None:
    if sys.argv[1:2] == ["--job"]:
        return run_job(Path(sys.argv[2]))
    tester = Tester(args := parse_arguments())
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    os.umask(0o022)
    random.seed(args.seed)
    print(f"REPLAY='python3 -Bu {sys.argv[0]} {args.program}'")
    {"blocks": tester.blocks, "power-cuts": tester.power_cuts, "upgrade": tester.upgrade}.get(args.mode, tester.files)()
    for kind, counts in sorted(tester.counts.items()):
        print(f"{kind:48}", ", ".join(f"{count} {name}" for name, count in counts.most_common()))
    if tester.left_out:
        print(f"--seconds has left out {tester.left_out} of {tester.planned} rounds")
    if tester.failures:
        sys.exit(f"{tester.failures} cases have failed. The logs of their rounds are in {tester.work}")
    shutil.rmtree(tester.work)
    if not args.list and not any(counts["ok"] for kind, counts in tester.counts.items() if kind not in ("survey", "the rest of the volume")):
        sys.exit("no case was applied: check the filters")


if __name__ == "__main__":
    main()

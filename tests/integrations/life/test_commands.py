"""Fails for a command of the program that no step runs and that is not exempt. Usage: test_commands.py PROGRAM"""

import re
import subprocess
import sys
from pathlib import Path
from typing import Iterator

sys.path += [str(Path(__file__).resolve().parents[1] / tester) for tester in ["concurrent", "damage"]]

from steps import STEPS

# Each also stands for the commands below it.
EXEMPT = {
    "dev": "it runs a cluster of its own; tests/first_hour",
    "csi": "it needs the calls of Kubernetes; tests/integrations/csi.py",
    "config": "it reads and prints files, and needs no cluster; tests/first_hour",
    "migrate": "it needs the data of etcd or GlusterFS; tests/integrations/migrate_*.py",
    "union": "unions have a model of their own; fs/union/src/tests, tests/union",
    **{
        f"member {verb}": "it is for the store alone: servers with volumes use `peer`; tests/etcd_api"
        for verb in ["add", "remove", "update", "promote", "replace"]
    },
    "volume heal split-brain": "it needs damaged attributes without seals; tests/integrations/damage",
}
# In a usage line, a verb comes after the arguments in capitals or after a `|`. An option in brackets belongs to the verb before it.
BRACKETS, VERB = re.compile(r"\[[^][]*\]"), re.compile(r"[a-z][a-z-]+")


def verbs(arguments: str) -> set[str]:
    """Those of one usage line, if it offers a choice."""
    if whole := re.fullmatch(r"NAME \[([a-z].*\|.*)\]", arguments):
        arguments = whole[1]
    while BRACKETS.search(arguments):
        arguments = BRACKETS.sub("", arguments)
    return {found for choice in arguments.split("|") for found in [word for word in choice.split() if VERB.fullmatch(word)][:1]}


def commands(program: str, *path: str) -> Iterator[str]:
    text = subprocess.run([program, *path, "--help"], capture_output=True, text=True, check=True).stdout
    listed = re.search(r"^Commands:\n(.*?)\n\n", text, re.MULTILINE | re.DOTALL)
    children = [name for name in re.findall(r"^  (\S+)", listed[1], re.MULTILINE) if name != "help"] if listed else []
    for child in children:
        yield from commands(program, *path, child)
    if not children:
        name = " ".join(path)
        lines = re.findall(rf"^(?:Usage:| +) brickraft {name} (NAME .*|\[NAME .*)$", text, re.MULTILINE)
        # The words after a snapshot's name select it.
        found = set().union(*map(verbs, lines)) if "|" in "".join(lines) and "snapshot" not in path else set()
        yield from [f"{name} {verb}" for verb in sorted(found)] or [name]


def is_below(command: str, other: str) -> bool:
    return f"{command} ".startswith(f"{other} ")


def main() -> None:
    known, run = list(commands(sys.argv[1])), {command for step in STEPS.values() for command in step.commands}
    problems = [f"the walk has not found `{it}`" for it in ["volume geo-replication resync", "volume heal full"] if it not in known]
    for command in known:
        is_run, is_exempt = any(is_below(it, command) for it in run), any(is_below(command, it) for it in EXEMPT)
        if is_run == is_exempt:
            problems.append(f"`{command}` is {'both run and exempt' if is_run else 'neither run by a step nor exempt'}")
    problems += [f"`{it}` is exempt, but does not exist" for it in EXEMPT if not any(is_below(command, it) for command in known)]
    sys.exit("\n".join(problems) or print(f"{len(known)} commands"))


if __name__ == "__main__":
    main()

"""An administrator who does what `status` advises, until the cluster is well and its jobs have ended."""

import json
import shlex
import time
from typing import Any, Callable

from cluster import Failure
from sites import Brick, Site

# A person does not act on advice that is gone after this many seconds, and does not repeat it sooner.
READING_SECONDS, REPEAT_SECONDS = 2, 15


def status(site: Site) -> dict[str, Any]:
    """The verdict, with its `state` and `findings`."""
    return json.loads(site.attempt("status", "--json").stdout)["verdict"]


def running_jobs(site: Site) -> list[dict[str, Any]]:
    """Services and sessions of geo-replication do not end, but must be free of errors."""
    jobs = json.loads(site.attempt("jobs", "--json").stdout).get("jobs", [{"state": "failing"}])
    return [job for job in jobs if job["state"] in ("retrying", "failing") or not (job["is_service"] or job["name"] == "geo-replication")]


def replace_server(site: Site, old: str) -> None:
    """The new one has empty disks where the old one had its own."""
    new = site.new_server()
    for brick in site.bricks():
        if brick.host == old:
            site.discard(brick)
            site.insert_disk(brick)
            site.substitute(brick, Brick(new, brick.disk))
    site.insist("peer", "replace", old, new)
    site.pool[site.pool.index(old)] = new
    site.lost.remove(old)
    site.backups.clear()


def dismiss_doubts(site: Site) -> None:
    """Each restore has ended before the tester loses the store."""
    for job in site.ask("volume", "snapshot", "jobs"):
        if job.get("is_in_doubt"):
            site.attempt("volume", "snapshot", "cancel", job["target"])


def action(site: Site, remedy: dict[str, Any]) -> Callable[[], object] | None:
    """None if the remedy only shows something, or its condition does not hold."""
    words, host = shlex.split(remedy["run"], comments=True), remedy["on"]
    match words:
        case ["brickraft", "server"] | ["systemctl", "start", "brickraft"] if host in site.pool:
            return None if host in site.servers or host in site.lost else lambda: site.spawn_server(host)
        case ["brickraft", "peer", "replace", old, "NEW-HOST"] if old in site.lost:
            return lambda: replace_server(site, old)
        case ["brickraft", "peer", "probe", server] if server in site.emptied:
            return lambda: site.attempt(*words[1:]).returncode or site.emptied.remove(server)
        case ["brickraft", "volume", "recover", _] if remedy["when"] is None:
            return lambda: site.attempt(*words[1:])
        case ["brickraft", "volume", "snapshot", "jobs"]:
            return lambda: dismiss_doubts(site)
        case ["brickraft", "volume", "reset-brick", *_] | ["brickraft", "volume", "check", _, "--repair"]:
            return lambda: site.attempt(*words[1:])
    return None


def follow(site: Site, is_enough: Callable[[dict[str, Any]], bool] | None = None) -> None:
    """`is_enough` accepts a verdict before all is well."""
    deadline, due = time.monotonic() + site.patience, dict[str, float]()
    if not site.servers:
        site.boot(*site.pool)
    while True:
        for host, process in site.servers.items():
            if process.poll() is not None:
                raise Failure(f"{host} has exited with {process.returncode}")
        verdict, now = status(site), time.monotonic()
        is_whole = verdict["state"] == "well" and set(site.pool) <= set(site.servers) and not site.emptied
        if is_enough(verdict) if is_enough else is_whole and not running_jobs(site):
            return
        if now > deadline:
            findings = [finding for finding in verdict["findings"] if finding["severity"] != "note"]
            raise Failure(f"{site.name} is still {verdict['state']} after {site.patience} s: {findings}; jobs: {running_jobs(site)}")
        remedies = {f"{it['run']} on {it['on'] or 'any server'}": it for finding in verdict["findings"] for it in finding["remedies"]}
        due = {text: due.get(text, now + READING_SECONDS) for text in remedies}
        for text, remedy in remedies.items():
            if now >= due[text] and (act := action(site, remedy)):
                print(f"      as advised at {site.name}: {text}")
                act()
                due[text] = time.monotonic() + REPEAT_SECONDS
                break
        time.sleep(0.5)

"""The checks accept right histories and reject wrong ones."""

import unittest
from typing import Any

from history import Event, History, Outage, violations


def at(time: float, host: str, kind: str, value: Any = None, key: Any = 0, failed: bool = False) -> Event:
    """An event that takes one second. Host `a` has an outage from 100 to 200."""
    return Event(kind, key, value, time, time + 1, host, ord(host), failed)


REPORT = at(190, "a", "error", key="EIO")


class Checks(unittest.TestCase):
    def expect(self, violation: str | None, *events: Event) -> None:
        found = {kind for kind, _ in violations(History(events, Outage("a", 100, 200)))}
        self.assertEqual(found, {violation} - {None})

    def test_errors(self) -> None:
        self.expect(None, REPORT)
        for time, host, name in [(50, "a", "EIO"), (250, "a", "EIO"), (150, "b", "EIO"), (150, "a", "ENOENT")]:
            self.expect(name, at(time, host, "error", key=name))
        self.assertTrue(list(violations(History([REPORT]))))

    def test_counters(self) -> None:
        first = at(1, "a", "increment", 1)
        self.expect(None, first, at(1, "b", "increment", 1, key=1), at(3, "b", "increment", 2), at(5, "a", "total", 2))
        self.expect("two holders", first, at(1.5, "b", "increment", 2))
        self.expect("lost update", first, at(3, "b", "increment", 1))
        self.expect("lost update", first, at(3, "b", "total", 0))
        self.expect("never written", first, at(3, "b", "increment", 3))

    def test_counters_in_an_outage(self) -> None:
        failed = at(101, "a", "increment", 1, failed=True)
        for value in [1, 2]:
            self.expect(None, failed, at(150, "b", "increment", value))
        self.expect("lost update", REPORT, at(101, "a", "increment", 1), at(150, "b", "increment", 1))
        self.expect("lost update", failed, at(150, "b", "increment", 1), at(152, "b", "increment", 2), at(300, "b", "total", 1))
        self.expect("hosts differ", failed, at(300, "a", "total", 1), at(300, "b", "total", 0))

    def test_registers(self) -> None:
        puts = at(1, "b", "put", 1), at(5, "b", "put", 2)
        self.expect(None, *puts, at(5.5, "a", "get", 1), at(5.5, "c", "get", 2))
        self.expect("stale read", *puts, at(7, "a", "get", 1))
        self.expect("stale read", *puts, REPORT, at(150, "a", "get", 1))
        self.expect("never written", *puts, at(3, "a", "get", 2))
        self.expect("never written", *puts, at(7, "a", "get", 3))

    def test_a_write_is_lost_only_if_it_was_not_synced_and_an_error_says_so(self) -> None:
        put, missed = at(90, "a", "put", 1), at(300, "b", "get", 0)
        self.expect(None, put, at(150, "b", "get", 0))
        self.expect(None, put, REPORT, missed)
        self.expect("stale read", put, missed)
        self.expect("stale read", put, at(50, "a", "put", 1, key=1), at(60, "b", "get", 0, key=1), REPORT)
        self.expect("stale read", put, at(95, "a", "sync"), REPORT, missed)
        self.expect("stale read", REPORT, at(210, "a", "put", 1), missed)

    def test_appends(self) -> None:
        puts = at(1, "b", "put", 1), at(3, "b", "put", 2), at(5, "b", "put", 3, failed=True)
        disorder = "repeated or reordered"
        for violation, log in [(None, [1, 2]), (None, [1, 2, 3]), ("lost append", [2]), (disorder, [2, 1]), (disorder, [1, 1, 2])]:
            self.expect(violation, *puts, at(9, "a", "log", log))
        self.expect("never written", *puts, at(9, "a", "log", [1, 2, 4]))

    def test_claims(self) -> None:
        won = at(101, "a", "claim", True)
        self.expect(None, won, at(100.5, "b", "claim", False), at(300, "b", "names", [0]))
        for value in [False, True]:
            self.expect(None, at(101, "a", "claim", failed=True), at(150, "b", "claim", value))
        self.expect("two winners", won, REPORT, at(150, "b", "claim", True))
        self.expect("refused without a winner", won, at(50, "b", "claim", False))
        self.expect("lost claim", won, at(300, "b", "names", []))

    def test_deliveries(self) -> None:
        for violation, jobs in [(None, [0]), ("lost or repeated job", []), ("lost or repeated job", [0, 0])]:
            self.expect(violation, at(1, "a", "deliver"), at(3, "b", "jobs", jobs))


if __name__ == "__main__":
    unittest.main()

"""A step that shows that each check can fail. No seed takes it."""

from typing import Callable

import advice
import judge
import users
from cluster import Failure
from failures import holders, plant, rot
from life import Life, step
from sites import Site


def expect(text: str, check: Callable[[Site], None], site: Site) -> None:
    try:
        check(site)
    except Failure as failure:
        return judge.require(text in str(failure), f"expected a failure about {text!r}, not: {failure}")
    raise Failure(f"{check.__name__} has missed {text!r}")


@step()
def test_checks(life: Life) -> None:
    site, (name, data) = life.source, plant(life)
    life.sync()
    snapshot = life.take_snapshot(site, "")
    life.check()

    for wrong in life.sites():
        (file := wrong.model.files / name).write_bytes(data[::-1])
        expect(f"data of {name}", judge.check_mounts, wrong)
        expect(f"data of {name}", judge.check_copies, wrong)
        file.write_bytes(data)

    state = site.model.snapshots.pop(snapshot)
    expect("has the snapshots", judge.check_snapshot_names, site)
    site.model.snapshots[snapshot] = site.model.state()
    (site.model.snapshots[snapshot].files / name).chmod(0o400)
    expect(f"the snapshot {snapshot}", judge.check_mounts, site)
    site.model.snapshots[snapshot] = state

    site.volume("quota", "enable")
    site.model.quotas["alice"] = 1
    expect("has the quotas", judge.check_quotas, site)
    site.model.quotas.clear()

    users.write(leak := site.bricks()[-1].path / ".brickraft/leak", bytes([1]) * (12 << 20))
    expect("are needed", judge.check_space, site)
    leak.unlink()

    rot(path := list(holders(site, data).values())[-1])
    expect(name, judge.check_copies, site)
    rot(path)

    site.end(host := site.pool[-1])
    patience, site.patience = site.patience, advice.READING_SECONDS / 2
    expect("is still", advice.follow, site)
    site.patience = patience
    site.boot(host)

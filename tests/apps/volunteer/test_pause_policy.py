"""When a guest makes way, and what it says then."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from lent_machine import bus, nobody, supply, terminal

from gossip.apps.volunteer.hours import hours_of
from gossip.apps.volunteer.pause_policy import Manners, Rest, Wishes
from gossip.apps.volunteer.traffic import Book, Used, cap_of

NOW = datetime(2026, 12, 24, 21)


class Lent:
    """A machine whose owner wishes something."""

    def __init__(self, root: Path, *, system: Any = nobody, session: Any = nobody, **wishes: Any) -> None:
        self.book, self.said = Book(root / "traffic.json"), list[str]()
        self.manners = Manners(Wishes(**wishes), self.book, root, root, (system, session), self.said.append)

    def rest(self, now: datetime = NOW, per_s: float = 0.0, *, works: bool = True) -> Rest | None:
        return self.manners.why_rest(now, per_s, works=works)


def test_what_cannot_be_known_is_said_once(tmp_path: Path) -> None:
    """With what to do about it; and then the guest works."""
    lent = Lent(tmp_path, only_idle=True)
    assert lent.rest() is None and lent.rest() is None
    assert [line.partition(":")[0] for line in lent.said] == [
        "this machine does not tell whether it runs on battery",
        "this machine does not tell whether its connection is metered",
        "this machine does not tell when somebody uses its keyboard and mouse",
    ]
    assert "--traffic" in lent.said[1]


def test_a_key_press_ends_it_for_five_minutes(tmp_path: Path) -> None:
    """By the terminals, and by the desktop."""
    terminal(tmp_path, "pts/0", 400, NOW.timestamp())
    lent = Lent(tmp_path, only_idle=True, session=bus(GetIdletime=400_000))
    assert lent.rest() is None
    terminal(tmp_path, "pts/0", 0, NOW.timestamp())
    assert lent.rest() == Rest("you are using this machine", "nobody has for 5 minutes")
    terminal(tmp_path, "pts/0", 301, NOW.timestamp())
    assert lent.rest() is None
    assert Lent(tmp_path, only_idle=True, session=bus(GetIdletime=10)).rest()
    assert Lent(tmp_path, session=bus(GetIdletime=10)).rest() is None  # --when always


def test_battery_and_phone(tmp_path: Path) -> None:
    supply(tmp_path, "BAT0", type="Battery", status="Discharging")
    assert Lent(tmp_path).rest() == Rest("this machine runs on its battery", "you plug it in")
    supply(tmp_path, "BAT0", type="Battery", status="Charging")
    assert Lent(tmp_path, system=bus(Metered=2)).rest() is None
    assert Lent(tmp_path, system=bus(Metered=3)).rest() == Rest("this connection is metered", "there is another one")


def test_hours(tmp_path: Path) -> None:
    lent = Lent(tmp_path, hours=hours_of("22-7"))
    assert lent.rest() == Rest("these are not its hours", "22:00")
    assert lent.rest(NOW.replace(hour=23)) is None


@pytest.mark.parametrize("per_s", [0, 10_000, 1_000_000])
def test_a_cap_is_never_passed_by_more_than_a_hundredth(tmp_path: Path, per_s: float) -> None:
    """A node tells once a second what has passed, and needs two to leave: at any speed that is foreseen."""
    cap = cap_of("100MB/month")
    lent = Lent(tmp_path, traffic=cap)
    step = int(per_s or 1_000)
    while (rest := lent.rest(per_s=per_s)) is None:
        lent.book.add(Used(step // 4, step - step // 4), NOW.date())
    assert rest == Rest("the traffic that you allow for a month is used up", "01 January")
    lent.book.add(Used(0, int(2 * per_s)), NOW.date())  # while it leaves
    assert 0.95 * cap.bytes < lent.book.of("month", NOW.date()).both <= 1.01 * cap.bytes
    lent.book.write()
    assert lent.rest(works=False) == rest, "nor does it begin again for the little that is left"
    assert lent.rest(datetime(2027, 1, 1), works=False) is None
    assert Lent(tmp_path, traffic=cap).rest(works=False), "nor after a restart"

"""Tests when a volunteer pauses, and the reason that it gives."""

from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from lent_machine import add_power_supply, fake_bus, missing_bus, type_at_terminal

from gossip.apps.volunteer.hours import parse_hours
from gossip.apps.volunteer.pause_policy import Limits, Pause, PausePolicy
from gossip.apps.volunteer.traffic import ByteCounts, TrafficLog, parse_traffic_cap

NOW = datetime(2026, 12, 24, 21)


class Machine:
    """A machine whose owner has set limits."""

    def __init__(self, root: Path, *, system: Any = missing_bus, session: Any = missing_bus, **limits: Any) -> None:
        self.traffic_log = TrafficLog(root / "traffic.json")
        self.warnings = list[str]()
        self.policy = PausePolicy(
            Limits(**limits), self.traffic_log, root, root, (system, session), self.warnings.append
        )

    def pause(self, now: datetime = NOW, bytes_per_s: float = 0.0, *, is_running: bool = True) -> Pause | None:
        return self.policy.pause_reason(now, bytes_per_s, is_running=is_running)


@pytest.mark.linux("/dev and /sys")
def test_undetectable_conditions_warn_once(tmp_path: Path) -> None:
    """Each warning includes advice, and does not stop the volunteer from training."""
    machine = Machine(tmp_path, only_idle=True)
    assert machine.pause() is None and machine.pause() is None
    assert [line.partition(":")[0] for line in machine.warnings] == [
        "this machine does not report whether it runs on battery",
        "this machine does not report whether its connection is metered",
        "this machine does not report when somebody uses its keyboard and mouse",
    ]
    assert "--traffic" in machine.warnings[1]


@pytest.mark.linux("/dev and /sys")
def test_user_input_pauses_for_five_minutes(tmp_path: Path) -> None:
    """Input can come from a terminal or from the desktop."""
    type_at_terminal(tmp_path, "pts/0", 400, NOW.timestamp())
    machine = Machine(tmp_path, only_idle=True, session=fake_bus(GetIdletime=400_000))
    assert machine.pause() is None
    type_at_terminal(tmp_path, "pts/0", 0, NOW.timestamp())
    assert machine.pause() == Pause("you are using this machine", "it has been idle for 5 minutes")
    type_at_terminal(tmp_path, "pts/0", 301, NOW.timestamp())
    assert machine.pause() is None
    assert Machine(tmp_path, only_idle=True, session=fake_bus(GetIdletime=10)).pause()
    assert Machine(tmp_path, session=fake_bus(GetIdletime=10)).pause() is None  # --when always


@pytest.mark.linux("/dev and /sys")
def test_battery_and_metered_connection_pause(tmp_path: Path) -> None:
    add_power_supply(tmp_path, "BAT0", type="Battery", status="Discharging")
    assert Machine(tmp_path).pause() == Pause("this machine is on battery", "you plug it in")
    add_power_supply(tmp_path, "BAT0", type="Battery", status="Charging")
    # In NetworkManager's Metered property, 2 means "no" and 3 means "guessed yes".
    assert Machine(tmp_path, system=fake_bus(Metered=2)).pause() is None
    assert Machine(tmp_path, system=fake_bus(Metered=3)).pause() == Pause(
        "this connection is metered", "an unmetered one is available"
    )


def test_pauses_outside_allowed_hours(tmp_path: Path) -> None:
    machine = Machine(tmp_path, hours=parse_hours("22-7"))
    assert machine.pause() == Pause("the time is not within --hours", "22:00")
    assert machine.pause(NOW.replace(hour=23)) is None


@pytest.mark.parametrize("bytes_per_s", [0, 10_000, 1_000_000])
def test_traffic_cap_is_exceeded_by_at_most_one_percent(tmp_path: Path, bytes_per_s: float) -> None:
    """The pause must start before the cap is hit: traffic is reported once a second, and stopping takes two seconds."""
    cap = parse_traffic_cap("100MB/month")
    machine = Machine(tmp_path, traffic=cap)
    step = int(bytes_per_s or 50_000)
    while (pause := machine.pause(bytes_per_s=bytes_per_s)) is None:
        machine.traffic_log.add(ByteCounts(step // 4, step - step // 4), NOW.date())
    assert pause == Pause("the traffic cap for the month is reached", "01 January")
    machine.traffic_log.add(ByteCounts(0, int(2 * bytes_per_s)), NOW.date())  # traffic during shutdown
    assert 0.95 * cap.bytes < machine.traffic_log.usage("month", NOW.date()).total <= 1.01 * cap.bytes
    machine.traffic_log.write()
    assert machine.pause(is_running=False) == pause, "too little is left to start a node again"
    assert machine.pause(datetime(2027, 1, 1), is_running=False) is None
    assert Machine(tmp_path, traffic=cap).pause(is_running=False), "the pause must survive a restart"


def test_cap_pause_ends_when_a_wrong_date_is_corrected(tmp_path: Path) -> None:
    machine = Machine(tmp_path, traffic=parse_traffic_cap("5MB/day"))
    wrong_date = NOW.replace(year=2036)
    machine.traffic_log.add(ByteCounts(0, 5_000_000), wrong_date.date())
    assert machine.pause(wrong_date) and machine.pause(NOW) is None

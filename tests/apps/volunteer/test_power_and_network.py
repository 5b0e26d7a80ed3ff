"""Tests the detection of battery power, metered connections and saturated connections."""

import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from lent_machine import add_power_supply, fake_bus, missing_bus

from gossip.apps.volunteer.power_and_network import is_metered, is_saturated, on_battery


@pytest.mark.linux("/sys")
def test_on_battery_reads_sysfs(tmp_path: Path) -> None:
    """A wireless mouse's battery must be ignored."""
    assert on_battery(tmp_path) is None
    add_power_supply(tmp_path, "hidpp_battery_0", type="Battery", scope="Device", status="Discharging")
    assert on_battery(tmp_path) is False
    add_power_supply(tmp_path, "BAT0", type="Battery", status="Discharging")
    add_power_supply(tmp_path, "AC", type="Mains", online="0")
    assert on_battery(tmp_path) is True
    add_power_supply(tmp_path, "AC", type="Mains", online="1")  # under load, a battery can discharge while plugged in
    assert on_battery(tmp_path) is False


def test_is_metered_maps_network_manager_values() -> None:
    """The NMMetered values are unknown, yes, no, guessed yes and guessed no."""
    assert [is_metered(fake_bus(Metered=value)) for value in range(5)] == [None, True, False, True, False]
    assert is_metered(missing_bus) is None


def test_saturation_needs_sustained_high_delay() -> None:
    """The connection is saturated if five reports in a row show a queueing delay of half a second."""
    assert is_saturated([0.7] * 5)
    assert not is_saturated([0.12] * 5)  # the normal delay caused by training traffic
    assert not is_saturated([0.0, 0.0, 0.7, 0.7, 0.7])  # a single late reply raises three reports
    assert not is_saturated([0.7])


def test_on_battery_uses_psutil_on_macos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """macOS has no /sys. A Mac without a battery counts as plugged in."""
    monkeypatch.setattr(sys, "platform", "darwin")
    batteries = iter([SimpleNamespace(power_plugged=False), SimpleNamespace(power_plugged=True), None])
    monkeypatch.setattr(psutil, "sensors_battery", lambda: next(batteries))
    assert [on_battery(tmp_path) for _ in range(3)] == [True, False, False]

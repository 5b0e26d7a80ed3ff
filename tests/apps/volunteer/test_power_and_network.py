"""Battery, metered connections and saturated ones."""

from __future__ import annotations

from pathlib import Path

from lent_machine import bus, devices, nobody, supply

from gossip.apps.volunteer.power_and_network import bytes_of_all, is_full, is_metered, on_battery


def test_a_laptop_on_its_battery(tmp_path: Path) -> None:
    """Plugged in or not; and a mouse whose own battery is in use says nothing."""
    assert on_battery(tmp_path) is None
    supply(tmp_path, "hidpp_battery_0", type="Battery", scope="Device", status="Discharging")
    assert on_battery(tmp_path) is False
    supply(tmp_path, "BAT0", type="Battery", status="Discharging")
    supply(tmp_path, "AC", type="Mains", online="0")
    assert on_battery(tmp_path) is True
    supply(tmp_path, "AC", type="Mains", online="1")  # it may lose charge even so, under load
    assert on_battery(tmp_path) is False


def test_network_manager_knows_phones() -> None:
    """NMMetered: yes, no, and a guess for each."""
    assert [is_metered(bus(Metered=value)) for value in range(5)] == [None, True, False, True, False]
    assert is_metered(nobody) is None


def test_a_connection_that_other_traffic_saturates() -> None:
    """What a node says of its packets: they wait for half a second before they leave."""
    assert is_full([0.7] * 5)
    assert not is_full([0.12] * 5)  # its own queue
    assert not is_full([0.0, 0.0, 0.7, 0.7, 0.7])  # one late answer
    assert not is_full([0.7])


def test_the_machines_traffic_is_that_of_its_devices(tmp_path: Path) -> None:
    """Not what its programs say to each other."""
    assert bytes_of_all(tmp_path) == 0
    devices(tmp_path, lo=(1_000_000, 1_000_000), wlan0=(300, 40), eth0=(2, 0))
    assert bytes_of_all(tmp_path) == 342

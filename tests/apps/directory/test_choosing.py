"""Tests choosing the publicly listed training run that would gain most from one more machine."""

from entries import HOUR, NOW, entry

from gossip.apps.directory.choosing import best_run_to_help, hours_saved


def test_hours_saved_divides_help_among_members() -> None:
    """A second machine halves a one-machine run's remaining 2 h, and 2 h of help saves a four-machine run 0.5 h."""
    assert hours_saved(entry(members=1, until=NOW + 2 * HOUR), NOW, hours=5) == 1
    assert hours_saved(entry(members=4, until=NOW + 10 * HOUR), NOW, hours=2) == 0.5
    assert hours_saved(entry(members=4, until=None), NOW, hours=2) == 0.5
    assert hours_saved(entry(members=1, until=NOW - 1), NOW, hours=5) == 0


def test_best_run_fits_the_machine() -> None:
    small = entry(id="a", members=9)
    large = entry(id="b", members=1, memory_bytes=8 * 10**9)
    needs_data = entry(id="c", members=1, needs_own_data=True)
    finished = entry(id="d", members=1, until=NOW)
    entries = [small, large, needs_data, finished]
    assert best_run_to_help(entries, NOW) is large
    assert best_run_to_help(entries, NOW, memory_bytes=4e9) is small
    assert best_run_to_help(entries, NOW, disk_bytes=1e6) is None
    assert best_run_to_help(entries, NOW + HOUR) is None, "all entries have expired"
    assert best_run_to_help([], NOW) is None

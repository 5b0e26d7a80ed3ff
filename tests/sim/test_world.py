"""Tests the simulator's virtual clock and event queue."""

from gossip.sim.world import World


def test_events_happen_in_the_order_of_their_times() -> None:
    """While an event runs, the clock shows that event's time."""
    world = World(1)
    times = []
    for delay_s in (3.0, 1.0, 2.0):
        world.after(delay_s, lambda: times.append(world.now()))
    assert not world.run(2.5)
    assert times == [1.0, 2.0] and world.now() == 2.5
    world.run(9.0)
    assert times == [1.0, 2.0, 3.0]


def _order(seed: int) -> list[int]:
    world = World(seed)
    order = []
    for number in range(8):
        world.after(1.0, lambda number=number: order.append(number))  # type: ignore[misc]
    world.run(2.0)
    return order


def test_seed_orders_simultaneous_events() -> None:
    """Code must not depend on which of two simultaneous events was scheduled first."""
    assert _order(1) == _order(1)
    assert _order(1) != _order(2)


def test_run_returns_as_soon_as_stop_condition_holds() -> None:
    """The clock stays at the event that satisfied the condition."""
    world = World(1)
    times = []
    for delay_s in (1.0, 2.0):
        world.after(delay_s, lambda: times.append(world.now()))
    assert world.run(9.0, lambda: bool(times))
    assert world.now() == 1.0

"""Tests the estimate of how much of the background threads' CPU time training loses."""

import pytest

from gossip.node.contention import Clocks, Contention
from gossip.node.trainer import NETWORK_CPU_FACTOR, ExchangeCpu


@pytest.mark.parametrize(
    ("cores", "training_s", "idle_s", "expected"),
    [
        pytest.param(8, 0.0, 7.8, 0.0, id="beside a GPU"),
        pytest.param(8, 1.0, 6.8, 0.5, id="a busy loop waits for the GIL"),
        pytest.param(2, 1.8, 0.0, 1.0, id="the loop uses all cores"),
        pytest.param(2, 0.1, 0.25, 0.75, id="other programs use most cores"),
        pytest.param(1, 0.7, 60.0, 0.9, id="a container on an idle host"),
    ],
)
def test_contention_of_one_second(cores: int, training_s: float, idle_s: float, expected: float) -> None:
    readings = iter([Clocks(0.0, 0.0, 0.0), Clocks(1.0, training_s + 0.2, idle_s)])
    contention = Contention(lambda: next(readings), cores)
    assert contention.measure(exchange_cpu_s=0.0, now=0.1) == 1.0, "nothing is assumed to be free before it is measured"
    assert contention.measure(exchange_cpu_s=0.2, now=1.0) == pytest.approx(expected)


@pytest.mark.parametrize(("is_store_thread_training", "expected"), [(True, 1.0), (False, 0.0)])
def test_without_contention_only_the_training_thread_loses_time(
    is_store_thread_training: bool, expected: float
) -> None:
    cpu = ExchangeCpu(trainer_s=1.0, codec_s=3.0, is_store_thread_training=is_store_thread_training, contention=0.0)
    assert cpu.lost_s() == expected
    cpu.contention = 1.0
    cpu.codec_s += 1.0
    assert cpu.lost_s() == expected + NETWORK_CPU_FACTOR, "earlier work keeps the price that it had"

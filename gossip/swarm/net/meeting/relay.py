"""Forwards the end-to-end encrypted bytes of a relayed link between its two connections, within the rate limits.

Buffers are small. When the receiver is slow, the relay stops reading from the sender, whose congestion control then
sees the delay.
"""

import asyncio
import contextlib
import socket
import time

from gossip.swarm.net.meeting.limits import DAY_S, Counters, Limits, Rate, RateLimiter

READ_BYTES = 32_768  # bytes per read; also the size of the write buffer at which reading pauses
_BURST_S = 0.1  # the rate limiter allows a burst of this many seconds' worth of bytes
# The kernel grows a receive buffer to megabytes, which adds seconds of delay if the receiver is slow. So its size is
# fixed at the rate limit times a long round trip, unless that exceeds Linux's default maximum (2 * net.core.rmem_max).
_ROUND_TRIP_S = 0.1
_RECEIVE_BYTES_MAX = 425_984


class DailyBudget:
    """The bytes that all relays together may still forward. It resets every 24 hours."""

    def __init__(self, bytes_per_day: float, now: float) -> None:
        self._bytes_per_day = self._bytes_left = bytes_per_day
        self._renewed_at = now

    def is_used_up(self, now: float) -> bool:
        if now >= self._renewed_at + DAY_S:
            self._bytes_left = self._bytes_per_day
            self._renewed_at = now
        return self._bytes_left <= 0

    def spend(self, size: int) -> None:
        self._bytes_left -= size


class Forwarder:
    """One direction of a relayed link. Reads from `source` unless the rate is exceeded or `sink` is full."""

    def __init__(
        self,
        source: asyncio.Transport,
        sink: asyncio.Transport,
        limits: Limits,
        budget: DailyBudget,
        counters: Counters,
    ) -> None:
        self._source = source
        self._sink = sink
        self._budget = budget
        self._counters = counters
        rate = limits.relay_bytes_per_s
        self._rate_limiter = RateLimiter(Rate(rate, rate * _BURST_S), time.perf_counter())
        self._is_sink_full = self._is_rate_exceeded = False
        # Under a low rate limit, read less at a time, so that the pause after a read does not delay heartbeats.
        self.read_bytes = int(max(256, min(READ_BYTES, rate * _BURST_S)))
        sink.set_write_buffer_limits(READ_BYTES)
        with contextlib.suppress(OSError, AttributeError):  # not every system has this option
            sink.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, READ_BYTES)
        receive_buffer_bytes = max(2 * READ_BYTES, rate * _ROUND_TRIP_S)
        if receive_buffer_bytes <= _RECEIVE_BYTES_MAX:
            with contextlib.suppress(OSError):
                source.get_extra_info("socket").setsockopt(
                    socket.SOL_SOCKET, socket.SO_RCVBUF, int(receive_buffer_bytes)
                )

    def copy(self, data: bytes, now: float) -> None:
        if self._budget.is_used_up(now):
            self._counters.over_limit += 1
            self._source.abort()
        elif not self._sink.is_closing():
            self._budget.spend(len(data))
            self._counters.relayed_bytes += len(data)
            self._sink.write(data)
            if wait_s := self._rate_limiter.spend(len(data), now):
                self._set_rate_exceeded(True)
                asyncio.get_running_loop().call_later(wait_s, self._set_rate_exceeded, False)

    def set_sink_full(self, is_full: bool) -> None:
        self._is_sink_full = is_full
        self._pause_or_resume()

    def _set_rate_exceeded(self, is_rate_exceeded: bool) -> None:
        self._is_rate_exceeded = is_rate_exceeded
        self._pause_or_resume()

    def _pause_or_resume(self) -> None:
        if self._is_sink_full or self._is_rate_exceeded:
            self._source.pause_reading()
        else:
            self._source.resume_reading()

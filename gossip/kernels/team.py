"""Synchronises the threads that compute the gradient of one batch together.

Every thread runs the same kernels on its own workspace, whose `me` and `size` say which groups of samples are its part.
Where a thread needs results of others, all wait at a barrier. The wait spins, because it is shorter than waking a
thread would take, but yields the core now and then on a busy machine. Sums over threads are taken in the order of the
threads, so that a team of the same size gets the same bits.
"""

from __future__ import annotations

import platform

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from gossip.kernels.compiling import kernel
from gossip.kernels.lanes import LANES, address
from gossip.platforms.limits import YIELD_FUNCTION

ARRIVED, GENERATION, STARTED, PARKED = (8 * index for index in range(4))  # places in `flags`, a cache line apart
TEAM_MAX = 64  # threads; from PARKED on `flags` has a number for each
SPINS = 20_000  # of a thread that waits for the next step, about 100 us, before it sleeps
SPINS_AT_ONCE = 500  # of a thread at a barrier, before it offers its core to others

give_way = types.ExternalFunction(YIELD_FUNCTION, types.int32())


@intrinsic
def fetch_add(typing_context, array, index, value):
    """Atomically array[index] += value; returns the value before. array: int64."""

    def emit(context, builder, signature, args):
        return builder.atomic_rmw("add", address(context, builder, signature, args), args[2], "seq_cst")

    return types.int64(array, types.intp, types.int64), emit


@intrinsic
def fetch(typing_context, array, index):
    """Atomically read array[index]. array: int64."""

    def emit(context, builder, signature, args):
        return builder.load_atomic(address(context, builder, signature, args), "seq_cst", 8)

    return types.int64(array, types.intp), emit


@intrinsic
def exchange(typing_context, array, index, value):
    """Atomically array[index] = value; returns the value before. array: int64."""

    def emit(context, builder, signature, args):
        return builder.atomic_rmw("xchg", address(context, builder, signature, args), args[2], "seq_cst")

    return types.int64(array, types.intp, types.int64), emit


@intrinsic
def put(typing_context, array, index, value):
    """Atomically array[index] = value. array: int64."""

    def emit(context, builder, signature, args):
        builder.store_atomic(args[2], address(context, builder, signature, args), "seq_cst", 8)
        return context.get_dummy_value()

    return types.void(array, types.intp, types.int64), emit


@intrinsic
def pause(typing_context):
    """Tell the CPU that this thread spins."""

    def emit(context, builder, signature, args):
        machine, module, void = platform.machine(), builder.module, ir.VoidType()
        if machine in ("x86_64", "AMD64"):
            kind = ir.FunctionType(void, [])
            builder.call(cgutils.get_or_insert_function(module, kind, "llvm.x86.sse2.pause"), ())
        elif machine in ("aarch64", "arm64"):
            number = ir.IntType(32)
            kind = ir.FunctionType(void, [number])
            builder.call(cgutils.get_or_insert_function(module, kind, "llvm.aarch64.hint"), (number(1),))  # yield
        return context.get_dummy_value()

    return types.void(), emit


@kernel
def barrier(work):
    """Wait until all threads of the team are here."""
    if work.size == 1:
        return
    turn = fetch(work.flags, GENERATION)
    if fetch_add(work.flags, ARRIVED, 1) == work.size - 1:
        put(work.flags, ARRIVED, 0)
        fetch_add(work.flags, GENERATION, 1)
        return
    spins = 0
    while fetch(work.flags, GENERATION) == turn:
        pause()
        spins += 1
        if spins % SPINS_AT_ONCE == 0:
            give_way()


@kernel
def share(count, work):
    """(first, end) of this thread's part of `count` samples: whole groups of 16."""
    groups = -(-count // LANES)
    first, end = groups * work.me // work.size * LANES, groups * (work.me + 1) // work.size * LANES
    return min(first, count), min(end, count)


@kernel
def add_up(sums, count, work):
    """Replace sums[:count] by their sum over all threads, in every thread. sums: float64."""
    if work.size == 1:
        return
    for i in range(count):
        work.board[work.me, i] = sums[i]
    barrier(work)
    for i in range(count):
        total = 0.0
        for thread in range(work.size):
            total += work.board[thread, i]
        sums[i] = total
    barrier(work)


@kernel
def gather_gradients(total, others, work):
    """total += the other threads' gradients; each thread adds its part of the vector. others: float32[size - 1, n]."""
    barrier(work)
    first, end = total.size * work.me // work.size, total.size * (work.me + 1) // work.size
    for thread in range(work.size - 1):
        part, sum_part = others[thread, first:end], total[first:end]
        for i in range(part.size):
            sum_part[i] += part[i]
    barrier(work)


@kernel
def started(flags, seen):
    """Spin until a step after number `seen` has begun; False if none has after SPINS."""
    for _ in range(SPINS):
        if fetch(flags, STARTED) != seen:
            return True
        pause()
    return False


@kernel
def has_started(flags, seen):
    """Whether a step after number `seen` has begun."""
    return fetch(flags, STARTED) != seen


@kernel
def start(flags):
    """Let the other threads begin their part of the next step."""
    fetch_add(flags, STARTED, 1)


@kernel
def park(flags, me, seen):
    """Announce that this thread is about to sleep. False if it must not: a step has begun, and nobody would wake it."""
    exchange(flags, PARKED + me, 1)
    return fetch(flags, STARTED) == seen or exchange(flags, PARKED + me, 0) == 0


@kernel
def wake(flags, other):
    """Whether that thread sleeps, or is about to, so that it has to be woken. True only once per sleep."""
    return exchange(flags, PARKED + other, 0) == 1

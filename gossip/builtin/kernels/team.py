"""Synchronises the threads that compute the gradient of one batch together.

These threads are called a team. Each runs the same kernels on its own workspace, whose `rank` and `size` determine its
part of the batch. When a thread needs the others' results, all wait at a barrier. They spin, because the wait is
shorter than waking a thread would take, but yield the core periodically in case the machine is busy. Sums over threads
are taken in a fixed order, so results are bit-identical for a given team size.
"""

import platform

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from gossip.builtin.kernels.lanes import LANES, address
from gossip.kernels.compiling import kernel
from gossip.platforms.limits import YIELD_FUNCTION

# Indices into `flags`, a cache line apart. They locate the number of threads that have arrived at the barrier, the
# number of completed barriers, the number of started steps, and the flags that mark sleeping threads.
ARRIVED, GENERATION, STARTED, PARKED = (8 * index for index in range(4))
TEAM_MAX = 64  # maximum number of threads; each has a flag at PARKED + its rank
SPINS_BEFORE_SLEEP = 20_000  # a thread spins this often (about 100 us) for the next step, and then sleeps
SPINS_BEFORE_YIELD = 500  # spins at a barrier before a thread yields its core

yield_core = types.ExternalFunction(YIELD_FUNCTION, types.int32())


@intrinsic
def fetch_add(typing_context, array, index, value):
    """Atomically array[index] += value; returns the value before. array: int64."""

    def emit(context, builder, signature, args):
        return builder.atomic_rmw("add", address(context, builder, signature, args), args[2], "seq_cst")

    return types.int64(array, types.intp, types.int64), emit


@intrinsic
def atomic_load(typing_context, array, index):
    """Atomically read array[index]. array: int64."""

    def emit(context, builder, signature, args):
        return builder.load_atomic(address(context, builder, signature, args), "seq_cst", 8)

    return types.int64(array, types.intp), emit


@intrinsic
def atomic_exchange(typing_context, array, index, value):
    """Atomically array[index] = value; returns the value before. array: int64."""

    def emit(context, builder, signature, args):
        return builder.atomic_rmw("xchg", address(context, builder, signature, args), args[2], "seq_cst")

    return types.int64(array, types.intp, types.int64), emit


@intrinsic
def atomic_store(typing_context, array, index, value):
    """Atomically array[index] = value. array: int64."""

    def emit(context, builder, signature, args):
        builder.store_atomic(args[2], address(context, builder, signature, args), "seq_cst", 8)
        return context.get_dummy_value()

    return types.void(array, types.intp, types.int64), emit


@intrinsic
def pause(typing_context):
    """Tell the CPU that this thread spins."""

    def emit(context, builder, signature, args):
        machine = platform.machine()
        module = builder.module
        void = ir.VoidType()
        if machine in ("x86_64", "AMD64"):
            function_type = ir.FunctionType(void, [])
            builder.call(cgutils.get_or_insert_function(module, function_type, "llvm.x86.sse2.pause"), ())
        elif machine in ("aarch64", "arm64"):
            int32 = ir.IntType(32)
            function_type = ir.FunctionType(void, [int32])
            builder.call(
                cgutils.get_or_insert_function(module, function_type, "llvm.aarch64.hint"), (int32(1),)
            )  # hint 1 is ARM's YIELD instruction
        return context.get_dummy_value()

    return types.void(), emit


@kernel
def barrier(workspace):
    """Wait until all threads of the team are here."""
    if workspace.size == 1:
        return
    generation = atomic_load(workspace.flags, GENERATION)
    if fetch_add(workspace.flags, ARRIVED, 1) == workspace.size - 1:
        atomic_store(workspace.flags, ARRIVED, 0)
        fetch_add(workspace.flags, GENERATION, 1)
        return
    spins = 0
    while atomic_load(workspace.flags, GENERATION) == generation:
        pause()
        spins += 1
        if spins % SPINS_BEFORE_YIELD == 0:
            yield_core()


@kernel
def sample_range(count, workspace):
    """Return (first, end), this thread's part of `count` samples, aligned to groups of 16."""
    groups = -(-count // LANES)
    first, end = (
        groups * workspace.rank // workspace.size * LANES,
        groups * (workspace.rank + 1) // workspace.size * LANES,
    )
    return min(first, count), min(end, count)


@kernel
def all_reduce(sums, count, workspace):
    """Replace sums[:count] by their sum over all threads, in every thread. sums: float64."""
    if workspace.size == 1:
        return
    for i in range(count):
        workspace.partial_sums[workspace.rank, i] = sums[i]
    barrier(workspace)
    for i in range(count):
        total = 0.0
        for thread in range(workspace.size):
            total += workspace.partial_sums[thread, i]
        sums[i] = total
    barrier(workspace)


@kernel
def gather_gradients(total, helper_gradients, workspace):
    """Add the helpers' gradients, float32[size - 1, n], to `total`. Each thread sums one part of the vector."""
    barrier(workspace)
    first, end = total.size * workspace.rank // workspace.size, total.size * (workspace.rank + 1) // workspace.size
    for thread in range(workspace.size - 1):
        part, sum_part = helper_gradients[thread, first:end], total[first:end]
        for i in range(part.size):
            sum_part[i] += part[i]
    barrier(workspace)


@kernel
def spin_until_started(flags, last_step):
    """Spin until a step after `last_step` begins, and return True. Return False after SPINS_BEFORE_SLEEP spins."""
    for _ in range(SPINS_BEFORE_SLEEP):
        if atomic_load(flags, STARTED) != last_step:
            return True
        pause()
    return False


@kernel
def has_started(flags, last_step):
    """Return whether a step after `last_step` has begun."""
    return atomic_load(flags, STARTED) != last_step


@kernel
def start(flags):
    """Let the other threads begin their part of the next step."""
    fetch_add(flags, STARTED, 1)


@kernel
def park(flags, rank, last_step):
    """Set this thread's sleep flag, and return whether the thread should sleep.

    The result is False if the next step has already begun and `wake` has not seen the flag. Nothing would wake the
    thread in that case.
    """
    atomic_exchange(flags, PARKED + rank, 1)
    return atomic_load(flags, STARTED) == last_step or atomic_exchange(flags, PARKED + rank, 0) == 0


@kernel
def wake(flags, rank):
    """Clear a thread's sleep flag, and return whether the caller has to wake it. This is True once per sleep."""
    return atomic_exchange(flags, PARKED + rank, 0) == 1

"""The vector type of all layer kernels: sixteen float32 numbers, one per sample.

A group of 16 samples lies in memory as float32[feature][16], the sample innermost. One load reads the same feature
of 16 samples, so each layer can be written as if it processed a single sample. This holds for convolution, pooling and
normalisation too, with any number of channels. No layer needs padding, im2col, or a special case for few channels. LLVM
keeps such a vector in one register of AVX-512, two of AVX or four of NEON.

This has two costs. A layer's activations for 16 samples seldom fit into a core's L2 cache, while those of one
sample would; and a batch whose size is not a multiple of 16 leaves lanes idle. The gain in speed outweighs both costs:
analysis/bench/trainer.py compares the time of a step with PyTorch's.

Kernels address memory by pointers: at(array, index) is the address of array[index], and a `feature` argument is an
offset from a pointer, in 16-float vectors. There are no bounds checks. There is no fast-math: a NaN or an infinity is
passed on to the loss, where it is noticed.
"""

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic, models, register_model

from gossip.builtin.kernels.target import HAS_FMA

LANES = 16
VECTOR = ir.VectorType(ir.FloatType(), LANES)
POINTER = types.CPointer(types.float32)


class LanesType(types.Type):
    """Numba's type for a <16 x float> value, which exists in local variables only."""

    def __init__(self) -> None:
        super().__init__(name="Lanes")


@register_model(LanesType)
class _LanesModel(models.PrimitiveModel):
    def __init__(self, manager, function_type) -> None:
        super().__init__(manager, function_type, VECTOR)


lanes = LanesType()

# -- Memory ----------------------------------------------------------------------------------------


def address(context, builder, signature, args):
    """Emit the address of element args[1] of the C-contiguous array args[0]."""
    data = context.make_array(signature.args[0])(context, builder, args[0]).data
    return builder.gep(data, [args[1]])


@intrinsic
def at(typing_context, array, element_index):
    """Return the address of element `element_index` of a C-contiguous array."""
    return types.CPointer(array.dtype)(array, types.intp), address


@intrinsic
def ptr_add(typing_context, pointer, count):
    """Return the pointer advanced by `count` elements."""

    def emit(context, builder, signature, args):
        return builder.gep(args[0], [args[1]])

    return pointer(pointer, types.intp), emit


@intrinsic
def load(typing_context, pointer, feature):
    """Load the vector at index `feature` from `pointer`."""

    def emit(context, builder, signature, args):
        return builder.load(_vector_at(builder, *args), align=4)

    return lanes(POINTER, types.intp), emit


@intrinsic
def store(typing_context, pointer, feature, value):
    """Store `value` as the vector at index `feature` from `pointer`."""

    def emit(context, builder, signature, args):
        builder.store(args[2], _vector_at(builder, *args[:2]), align=4)
        return context.get_dummy_value()

    return types.void(POINTER, types.intp, lanes), emit


@intrinsic
def prefetch(typing_context, pointer, feature):
    """Prefetch the vector at index `feature` from `pointer` into the L2 cache. Any address is allowed."""

    def emit(context, builder, signature, args):
        byte_pointer = ir.IntType(8).as_pointer()
        int32 = ir.IntType(32)
        function_type = ir.FunctionType(ir.VoidType(), [byte_pointer, int32, int32, int32])
        function = cgutils.get_or_insert_function(builder.module, function_type, "llvm.prefetch.p0")
        read_access = int32(0)
        l2_locality = int32(2)
        data_cache = int32(1)
        address = builder.bitcast(_vector_at(builder, *args), byte_pointer)
        builder.call(function, [address, read_access, l2_locality, data_cache])
        return context.get_dummy_value()

    return types.void(POINTER, types.intp), emit


@intrinsic
def splat(typing_context, scalar):
    """Broadcast a scalar to all 16 lanes."""

    def emit(context, builder, signature, args):
        return splat_scalar(builder, args[0])

    return lanes(types.float32), emit


@intrinsic
def zeros(typing_context):
    """Return a vector of zeros."""

    def emit(context, builder, signature, args):
        return ir.Constant(VECTOR, None)

    return lanes(), emit


# -- Arithmetic, lane by lane ------------------------------------------------------------------------


@intrinsic
def add_product(typing_context, total, a, b):
    """Return total + a * b, as a fused multiply-add if the CPU has one."""

    def emit(context, builder, signature, args):
        total, a, b = args
        return multiply_add(builder, a, b, total)

    return lanes(lanes, lanes, lanes), emit


@intrinsic
def add(typing_context, a, b):
    """Return a + b."""

    def emit(context, builder, signature, args):
        return builder.fadd(*args)

    return lanes(lanes, lanes), emit


@intrinsic
def subtract(typing_context, a, b):
    """Return a - b."""

    def emit(context, builder, signature, args):
        return builder.fsub(*args)

    return lanes(lanes, lanes), emit


@intrinsic
def multiply(typing_context, a, b):
    """Return a * b."""

    def emit(context, builder, signature, args):
        return builder.fmul(*args)

    return lanes(lanes, lanes), emit


@intrinsic
def maximum(typing_context, a, b):
    """Return the element-wise maximum, or NaN where either input is NaN."""

    def emit(context, builder, signature, args):
        return call_llvm(builder, "llvm.maximum", args)

    return lanes(lanes, lanes), emit


@intrinsic
def where_positive(typing_context, test, value):
    """Return `value` in the lanes where test > 0, and 0 in the others."""

    def emit(context, builder, signature, args):
        test, value = args
        zero = ir.Constant(VECTOR, None)
        return builder.select(builder.fcmp_ordered(">", test, zero), value, zero)

    return lanes(lanes, lanes), emit


@intrinsic
def where_equal(typing_context, a, b, value, otherwise):
    """Return `value` in the lanes where a == b, and `otherwise` in the others."""

    def emit(context, builder, signature, args):
        a, b, value, otherwise = args
        return builder.select(builder.fcmp_ordered("==", a, b), value, otherwise)

    return lanes(lanes, lanes, lanes, lanes), emit


# -- Across lanes --------------------------------------------------------------------------------------


@intrinsic
def sum_lanes(typing_context, value):
    """Return the sum of the 16 lanes: a float32, added as a tree."""

    def emit(context, builder, signature, args):
        vector = args[0]
        for half in (8, 4, 2, 1):
            low, high = (_shuffle(builder, vector, vector, part) for part in (range(half), range(half, 2 * half)))
            vector = builder.fadd(low, high)
        return builder.extract_element(vector, ir.Constant(ir.IntType(32), 0))

    return types.float32(lanes), emit


@intrinsic
def transpose(typing_context, source, source_stride, target, target_stride):
    """Transpose a 16 by 16 matrix from `source` to `target`. The row strides are in floats."""

    def emit(context, builder, signature, args):
        source, source_stride, target, target_stride = args

        def row_pointer(pointer, stride, index):
            offset = builder.mul(stride, ir.Constant(stride.type, index))
            return builder.bitcast(builder.gep(pointer, [offset]), VECTOR.as_pointer())

        rows = [builder.load(row_pointer(source, source_stride, index), align=4) for index in range(LANES)]
        for distance in (8, 4, 2, 1):
            rows = _swap_off_diagonal_blocks(builder, rows, distance)
        for index, value in enumerate(rows):
            builder.store(value, row_pointer(target, target_stride, index), align=4)
        return context.get_dummy_value()

    return types.void(POINTER, types.intp, POINTER, types.intp), emit


def _swap_off_diagonal_blocks(builder, rows, distance):
    """One of the four steps of a transposition: swap the off-diagonal blocks of `distance` by `distance`."""
    result = list(rows)
    for index in range(LANES):
        if index & distance:
            continue
        upper, lower = rows[index], rows[index | distance]
        upper_lanes = [lane if not lane & distance else LANES + lane - distance for lane in range(LANES)]
        lower_lanes = [lane + distance if not lane & distance else LANES + lane for lane in range(LANES)]
        result[index], result[index | distance] = (
            _shuffle(builder, upper, lower, part) for part in (upper_lanes, lower_lanes)
        )
    return result


# -- For other functions that emit LLVM code -----------------------------------------------------------


def multiply_add(builder, a, b, total):
    """Emit a * b + total. It is fused only if the CPU has FMA, since LLVM would otherwise call a library per lane."""
    if not HAS_FMA:
        return builder.fadd(builder.fmul(a, b), total)
    return call_llvm(builder, "llvm.fma", (a, b, total))


def call_llvm(builder, name, args):
    """Emit a call to the vector version of the LLVM intrinsic `name`."""
    function_type = ir.FunctionType(VECTOR, [VECTOR] * len(args))
    return builder.call(cgutils.get_or_insert_function(builder.module, function_type, f"{name}.v{LANES}f32"), args)


def splat_scalar(builder, scalar):
    """Emit a broadcast of a scalar to all lanes."""
    vector = builder.insert_element(ir.Constant(VECTOR, ir.Undefined), scalar, ir.Constant(ir.IntType(32), 0))
    return builder.shuffle_vector(vector, vector, ir.Constant(ir.VectorType(ir.IntType(32), LANES), None))


def _vector_at(builder, pointer, feature):
    offset = builder.mul(feature, ir.Constant(feature.type, LANES))
    return builder.bitcast(builder.gep(pointer, [offset]), VECTOR.as_pointer())


def _shuffle(builder, a, b, indices):
    """Emit a shuffle that selects `indices` from the concatenation of `a` and `b`."""
    mask = ir.Constant(ir.VectorType(ir.IntType(32), len(indices)), list(indices))
    return builder.shuffle_vector(a, b, mask)

"""The transforms of Winograd's convolution, M X M^T for small constant matrices M, written out as LLVM code.

Lavin & Gray, "Fast Algorithms for Convolutional Neural Networks" (CVPR 2016, arXiv 1509.09308), section 4. In names,
the suffixes 2 and 4 are the m of F(m x m, 3 x 3), and the suffix 5 stands for F(2 x 2, 5 x 5). X is a square matrix of
pixels or weights with arbitrary strides. Each of its elements is a SIMD vector of 16 floats.
"""

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from gossip.builtin.kernels.lanes import POINTER, VECTOR, multiply_add, splat_scalar

# The paper's matrices B^T (for input patches), G (for weights) and A^T (for outputs).
_B2 = ((1, 0, -1, 0), (0, 1, 1, 0), (0, -1, 1, 0), (0, 1, 0, -1))
_G2 = ((1, 0, 0), (0.5, 0.5, 0.5), (0.5, -0.5, 0.5), (0, 0, 1))
_A2 = ((1, 1, 1, 0), (0, 1, -1, -1))
_B4 = (
    (4, 0, -5, 0, 1, 0),
    (0, -4, -4, 1, 1, 0),
    (0, 4, -4, -1, 1, 0),
    (0, -2, -1, 2, 1, 0),
    (0, 2, -1, -2, 1, 0),
    (0, 4, 0, -5, 0, 1),
)
_G4 = (
    (1 / 4, 0, 0),
    (-1 / 6, -1 / 6, -1 / 6),
    (-1 / 6, 1 / 6, -1 / 6),
    (1 / 24, 1 / 12, 1 / 6),
    (1 / 24, -1 / 12, 1 / 6),
    (0, 0, 1),
)
_A4 = ((1, 1, 1, 1, 1, 0), (0, 1, -1, 2, -2, 0), (0, 1, 1, 4, 4, 0), (0, 1, -1, 8, -8, 1))
# F(2 x 2, 5 x 5) evaluates its polynomials at the same points, 0, 1, -1, 2, -2 and infinity, and so has the same B.
_G5 = (
    (1 / 4, 0, 0, 0, 0),
    (-1 / 6, -1 / 6, -1 / 6, -1 / 6, -1 / 6),
    (-1 / 6, 1 / 6, -1 / 6, 1 / 6, -1 / 6),
    (1 / 24, 1 / 12, 1 / 6, 1 / 3, 2 / 3),
    (1 / 24, -1 / 12, 1 / 6, -1 / 3, 2 / 3),
    (0, 0, 0, 0, 1),
)
_A5 = ((1, 1, 1, 1, 1, 0), (0, 1, -1, 2, -2, 1))


def _make_transform(matrix):
    """Return an intrinsic that computes target = matrix @ source @ matrix^T on SIMD vectors.

    The intrinsic's strides are in floats. Source elements outside range(row_first, row_end) and range(column_first,
    column_end) count as 0 and are not read.
    """
    int_type = types.intp

    @intrinsic
    def transform(
        typing_context, source, row_stride, column_stride, row_first, row_end, column_first, column_end,
        target, target_row_stride, target_column_stride,
    ):  # fmt: skip
        def emit(context, builder, signature, args):
            (
                source,
                row_stride,
                column_stride,
                row_first,
                row_end,
                column_first,
                column_end,
                target,
                target_row_stride,
                target_column_stride,
            ) = args
            source_side = len(matrix[0])
            zero_vector = cgutils.global_constant(builder, "zeros", ir.Constant(VECTOR, None))

            def constant(value):
                return ir.Constant(row_stride.type, value)

            def is_in_range(index, first, end):
                index = constant(index)
                return builder.and_(builder.icmp_signed(">=", index, first), builder.icmp_signed("<", index, end))

            def address(pointer, i, j, row_stride, column_stride):
                offset = builder.add(builder.mul(row_stride, constant(i)), builder.mul(column_stride, constant(j)))
                return builder.bitcast(builder.gep(pointer, [offset]), VECTOR.as_pointer())

            is_row_inside = [is_in_range(index, row_first, row_end) for index in range(source_side)]
            is_column_inside = [is_in_range(index, column_first, column_end) for index in range(source_side)]
            transformed_columns = []
            for j in range(source_side):
                vectors = []
                for i in range(source_side):
                    is_inside = builder.and_(is_row_inside[i], is_column_inside[j])
                    pointer = builder.select(is_inside, address(source, i, j, row_stride, column_stride), zero_vector)
                    vectors.append(builder.load(pointer, align=4))
                transformed_columns.append(_emit_matrix_product(builder, matrix, vectors))
            for i in range(len(matrix)):
                result = _emit_matrix_product(builder, matrix, [vectors[i] for vectors in transformed_columns])
                for j, vector in enumerate(result):
                    builder.store(vector, address(target, i, j, target_row_stride, target_column_stride), align=4)
            return context.get_dummy_value()

        return types.void(POINTER, *(int_type,) * 6, POINTER, int_type, int_type), emit

    return transform


def _emit_matrix_product(builder, matrix, vectors):
    """Emit matrix @ vectors. Two rows that differ only in signs share their partial sums, to save operations."""
    result = {}
    for index, row in enumerate(matrix):
        if index in result:
            continue
        paired_row = next(
            (
                other
                for other in range(index + 1, len(matrix))
                if all(abs(a) == abs(b) for a, b in zip(row, matrix[other], strict=True))
            ),
            None,
        )
        if paired_row is None:
            result[index] = _emit_weighted_sum(builder, row, vectors)
            continue
        pairs = list(zip(row, matrix[paired_row], strict=True))
        same_sign_sum = _emit_weighted_sum(builder, [a if a == b else 0 for a, b in pairs], vectors)
        opposite_sign_sum = _emit_weighted_sum(builder, [a if a != b else 0 for a, b in pairs], vectors)
        result[index] = builder.fadd(same_sign_sum, opposite_sign_sum)
        result[paired_row] = builder.fsub(same_sign_sum, opposite_sign_sum)
    return [result[index] for index in range(len(matrix))]


def _emit_weighted_sum(builder, factors, vectors):
    total = None
    terms = sorted(((f, v) for f, v in zip(factors, vectors, strict=True) if f), key=lambda term: term[0] != 1)
    for factor, vector in terms:
        if total is None:
            total = vector if factor == 1 else builder.fmul(vector, _constant(builder, factor))
        elif factor == 1:
            total = builder.fadd(total, vector)
        elif factor == -1:
            total = builder.fsub(total, vector)
        else:
            total = multiply_add(builder, vector, _constant(builder, factor), total)
    return total


def _constant(builder, factor):
    return splat_scalar(builder, ir.Constant(ir.FloatType(), float(np.float32(factor))))


def _transposed(matrix):
    return tuple(zip(*matrix, strict=True))


# The transforms of input patches, weights, output pixels, output gradients (grads) and the weight gradient (gradient).
patch2 = _make_transform(_B2)
patch4 = _make_transform(_B4)
weights2 = _make_transform(_G2)
weights4 = _make_transform(_G4)
pixels2 = _make_transform(_A2)
pixels4 = _make_transform(_A4)
grads2 = _make_transform(_transposed(_A2))
grads4 = _make_transform(_transposed(_A4))
gradient2 = _make_transform(_transposed(_G2))
gradient4 = _make_transform(_transposed(_G4))
weights5, pixels5, grads5, gradient5 = (
    _make_transform(matrix) for matrix in (_G5, _A5, _transposed(_A5), _transposed(_G5))
)

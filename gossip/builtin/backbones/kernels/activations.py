"""Activation functions and exp2 on SIMD vectors, as Numba intrinsics."""

import math

from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from gossip.builtin.kernels.lanes import LANES, VECTOR, lanes, multiply_add

LINEAR, RELU, HARD_SIGMOID, HARD_SWISH, GELU = range(5)

# The normal distribution's tail beyond x is 0.5 / polynomial(x) ** 16, within 1.5e-7 (Abramowitz and Stegun 26.2.19).
_TAIL_COEFFICIENTS = (1.0, 0.0498673470, 0.0211410061, 0.0032776263, 0.0000380036, 0.0000488906, 0.0000053830)
_TAIL_END = 8.0  # the tail is taken as constant from here, so that the power does not overflow
# Taylor coefficients of 2 ** x. The error is below 4e-6 for abs(x) <= 0.5.
_EXP2_COEFFICIENTS = tuple(math.log(2) ** n / math.factorial(n) for n in range(6))
_EXPONENT_MIN = -64.0  # products with smaller powers could be denormals, which are slow
# Adding this constant to a float32 x rounds x to an integer. The lowest bits of the sum then hold round(x) + 127, which
# is the exponent field of 2 ** round(x).
_ROUNDER = 1.5 * 2**23 + 127


@intrinsic
def activate(typing_context, activation, value):
    """Apply the activation function selected by one of the constants above."""

    def emit(context, builder, signature, args):
        activation, x = args
        done = builder.append_basic_block("activated")
        switch = builder.switch(activation, done)
        results = [(x, builder.block)]
        for number, function in {
            RELU: _relu,
            HARD_SIGMOID: _hard_sigmoid,
            HARD_SWISH: _hard_swish,
            GELU: _gelu,
        }.items():
            builder.position_at_end(builder.append_basic_block(function.__name__))
            switch.add_case(activation.type(number), builder.block)
            results.append((function(builder, x), builder.block))
            builder.branch(done)
        builder.position_at_end(done)
        result = builder.phi(VECTOR)
        for incoming in results:
            result.add_incoming(*incoming)
        return result

    return lanes(types.intp, lanes), emit


@intrinsic
def power_of_two(typing_context, exponent):
    """Return 2 ** exponent for exponents up to 0, clamped to at least 2 ** -64."""

    def emit(context, builder, signature, args):
        x = _maximum(builder, args[0], _splat(_EXPONENT_MIN))
        rounded = builder.fadd(x, _splat(_ROUNDER))
        fraction = builder.fsub(x, builder.fsub(rounded, _splat(_ROUNDER)))
        int_vector = ir.VectorType(ir.IntType(32), LANES)
        integer_power = builder.shl(builder.bitcast(rounded, int_vector), ir.Constant(int_vector, [23] * LANES))
        return builder.fmul(builder.bitcast(integer_power, VECTOR), _polynomial(builder, _EXP2_COEFFICIENTS, fraction))

    return lanes(lanes), emit


@intrinsic
def fast_maximum(typing_context, a, b):
    """Return the elementwise maximum. Unlike `lanes.maximum` it may drop a NaN, and is one instruction on x86."""

    def emit(context, builder, signature, args):
        return _maximum(builder, *args)

    return lanes(lanes, lanes), emit


def _relu(builder, x):
    return _maximum(builder, x, _splat(0))


def _hard_sigmoid(builder, x):
    return _minimum(builder, _relu(builder, multiply_add(builder, x, _splat(1 / 6), _splat(0.5))), _splat(1))


def _hard_swish(builder, x):
    return builder.fmul(x, _hard_sigmoid(builder, x))


def _gelu(builder, x):
    """Compute GELU as relu(x) - |x| * tail(|x|), where tail(x) is the probability that N(0, 1) exceeds x."""
    magnitude = _minimum(builder, _maximum(builder, x, builder.fneg(x)), _splat(_TAIL_END))
    power = _polynomial(builder, _TAIL_COEFFICIENTS, magnitude)
    for _ in range(4):  # four squarings give the 16th power
        power = builder.fmul(power, power)
    return multiply_add(builder, builder.fdiv(magnitude, power), _splat(-0.5), _relu(builder, x))


def _polynomial(builder, coefficients, x):
    total = _splat(coefficients[-1])
    for coefficient in coefficients[-2::-1]:
        total = multiply_add(builder, total, x, _splat(coefficient))
    return total


def _maximum(builder, a, b):
    return builder.select(builder.fcmp_ordered(">", a, b), a, b)


def _minimum(builder, a, b):
    return builder.select(builder.fcmp_ordered("<", a, b), a, b)


def _splat(number):
    return ir.Constant(VECTOR, [float(number)] * LANES)

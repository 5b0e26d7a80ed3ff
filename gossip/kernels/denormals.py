"""Makes a thread flush denormals (float32 values below 1.2e-38) to zero.

Without weight decay, the momentum of a dead ReLU unit shrinks by a tenth every step, and is denormal from about step
800 onwards. That affects 2 to 3 % of LeNet's momentum on MNIST, and costs 1 % of a step on a Zen 4 core. Other x86
cores need 100 cycles or more for each operation on a denormal.
"""

import llvmlite.binding as llvm
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from gossip.kernels.compiling import kernel

IS_X86 = llvm.get_process_triple().startswith(("x86_64", "i386", "i686"))
# Bits of the control register MXCSR: denormal results become 0 (bit 15), denormal operands are taken as 0 (bit 6).
MXCSR_FLUSH_BITS = 0x8040


@intrinsic
def _set_mxcsr_bits(typing_context):
    """Set MXCSR_FLUSH_BITS on x86. Do nothing on other CPUs, which denormals do not slow down."""

    def emit(context, builder, signature, args):
        if IS_X86:
            word = ir.IntType(32)
            mxcsr_copy = cgutils.alloca_once(builder, word)
            address = builder.bitcast(mxcsr_copy, ir.IntType(8).as_pointer())
            intrinsic_type = ir.FunctionType(ir.VoidType(), [address.type])
            # Store MXCSR to memory, set the bits there, and load the result back into MXCSR.
            builder.call(
                cgutils.get_or_insert_function(builder.module, intrinsic_type, "llvm.x86.sse.stmxcsr"), [address]
            )
            builder.store(builder.or_(builder.load(mxcsr_copy), ir.Constant(word, MXCSR_FLUSH_BITS)), mxcsr_copy)
            builder.call(
                cgutils.get_or_insert_function(builder.module, intrinsic_type, "llvm.x86.sse.ldmxcsr"), [address]
            )
        return context.get_dummy_value()

    return types.void(), emit


@kernel
def flush_denormals():
    """Flush denormals to zero in the calling thread from now on."""
    _set_mxcsr_bits()

"""Finds the vector registers of the CPU that Numba compiles for: how many there are, and how many float32 each holds.

A small function is compiled for that CPU, and its assembly shows which registers LLVM uses. That works for unknown
CPUs, and when compiling for a different CPU (NUMBA_CPU_NAME=haswell with an empty NUMBA_CPU_FEATURES).
"""

import re

import llvmlite.binding as llvm
from numba.core.registry import cpu_target

_PROBE = """
declare <16 x float> @llvm.fma.v16f32(<16 x float>, <16 x float>, <16 x float>)
define void @probe(<16 x float>* %p, <16 x float>* %q) {
  %a = load <16 x float>, <16 x float>* %p
  %b = load <16 x float>, <16 x float>* %q
  %c = call <16 x float> @llvm.fma.v16f32(<16 x float> %a, <16 x float> %b, <16 x float> %b)
  %d = fadd <16 x float> %c, %a
  store <16 x float> %d, <16 x float>* %p
  ret void
}
"""


def assembly(code: str, machine: llvm.TargetMachine | None = None) -> str:
    """Return the assembly of some LLVM code, by default for the CPU that Numba compiles for."""
    machine = machine or cpu_target.target_context.codegen()._tm
    return machine.emit_assembly(llvm.parse_assembly(code))


def registers(text: str) -> tuple[int, int, bool]:
    """Return (floats per register, number of registers, has FMA), parsed from the assembly of `_PROBE`."""
    if "zmm" in text:  # AVX-512
        return 16, 32, True
    if "ymm" in text:  # AVX or AVX2
        return 8, 16, "vfmadd" in text
    if re.search(r"fmla[\s.]", text):  # NEON: "fmla v0.4s, ..." on Linux, "fmla.4s v0, ..." on macOS
        return 4, 32, True
    return 4, 16, "vfmadd" in text  # SSE, or an unknown CPU


REGISTER_FLOATS, REGISTERS, HAS_FMA = registers(assembly(_PROBE))

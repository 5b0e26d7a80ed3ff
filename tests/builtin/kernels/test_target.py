"""Tests the micro-kernel's assembly for several CPUs, and that different CPUs compute the same results.

The micro-kernel computes one tile of a matrix product: a few rows of 16-float vectors that stay in registers.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import llvmlite.binding as llvm
import numpy as np
import pytest
from llvmlite import ir

from gossip.builtin.kernels import lanes, target, tile

HERE = Path(__file__).parent
X86 = "x86_64-unknown-linux-gnu"
ARM = "aarch64-unknown-linux-gnu"
CPUS = {  # (floats per register, registers, has FMA), (tile rows, tile vectors), accumulating instruction
    (X86, "znver4"): ((16, 32, True), (8, 2), r"vfmadd\d+ps .*zmm"),
    (X86, "skylake-avx512"): ((16, 32, True), (8, 2), r"vfmadd\d+ps .*zmm"),
    (X86, "haswell"): ((8, 16, True), (6, 1), r"vfmadd\d+ps .*ymm"),
    (X86, "sandybridge"): ((8, 16, False), (6, 1), r"vaddps .*ymm"),
    (X86, "x86-64"): ((4, 16, False), (2, 1), r"addps .*xmm"),
    (ARM, "generic"): ((4, 32, True), (6, 1), r"fmla v\d+\.4s"),
    (ARM, "apple-m1"): ((4, 32, True), (6, 1), r"fmla v\d+\.4s"),
    (ARM, "neoverse-v2"): ((4, 32, True), (6, 1), r"fmla v\d+\.4s"),
}


def target_machine(triple: str, cpu: str) -> llvm.TargetMachine:
    llvm.initialize_all_targets()
    llvm.initialize_all_asmprinters()
    try:
        return llvm.Target.from_triple(triple).create_target_machine(cpu=cpu, opt=3)
    except RuntimeError:
        pytest.skip(f"this LLVM does not support {triple}")


def tile_ir(rows: int, vectors: int) -> str:
    """Return the LLVM IR of a function that computes one tile."""
    module = ir.Module()
    int64_type = ir.IntType(64)
    pointer = ir.FloatType().as_pointer()
    argument_types = [int64_type if kind == tile.SIZE else pointer for kind in tile._TYPES]
    function = ir.Function(module, ir.FunctionType(ir.VoidType(), argument_types), "tile")
    builder = ir.IRBuilder(function.append_basic_block())
    tile._Tile(builder, dict(zip(tile._PARAMETERS, function.args, strict=True)), rows, vectors).emit()
    builder.ret_void()
    return str(module)


def innermost_loop(assembly: str, instruction: str) -> list[str]:
    """Return the assembly lines between the last label before `instruction` and the first jump after it."""
    lines = [" ".join(line.split()) for line in assembly.splitlines()]
    hits = [index for index, line in enumerate(lines) if re.match(instruction, line)]
    labels = [index for index, line in enumerate(lines) if line.endswith(":") and index < hits[0]]
    ends = [index for index, line in enumerate(lines) if re.match(r"(j|b\.)\w+ ", line) and index > hits[-1]]
    return lines[labels[-1] + 1 : ends[0]]


@pytest.mark.parametrize(("triple", "cpu"), CPUS)
def test_tile_does_not_spill_registers(triple: str, cpu: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each product must take one instruction, with no stack access. A spilled sum would halve the speed."""
    (floats, registers, has_fma), size, instruction = CPUS[triple, cpu]
    monkeypatch.setattr(lanes, "HAS_FMA", has_fma)
    machine = target_machine(triple, cpu)
    assert target.registers(target.assembly(target._PROBE, machine)) == (floats, registers, has_fma)
    assert tile.tile_size(floats, registers) == size
    loop = innermost_loop(target.assembly(tile_ir(*size), machine), instruction)
    products = [line for line in loop if re.match(instruction, line)]
    assert len(products) == size[0] * size[1] * 16 // floats
    assert not [line for line in loop if re.search(r"%rsp|\bsp\b|call|\bbl\b", line)], "\n".join(loop)


def test_register_probe_parses_apple_assembly() -> None:
    """Apple's syntax is fmla.4s. If FMA went undetected, a Mac would be slower and round differently from its peers."""
    machine = target_machine("arm64-apple-darwin", "apple-m1")
    assert target.registers(target.assembly(target._PROBE, machine)) == (4, 32, True)


def run_on(cpu: str, folder: Path) -> dict[str, np.ndarray]:
    """Run other_cpu.py compiled for `cpu` and return its results. "" selects this CPU and its cached code.

    NUMBA_CPU_FEATURES is set to "" so that Numba uses the instruction sets of `cpu` instead of the host's.
    """
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(HERE), str(HERE.parents[2])])}
    if cpu:
        environment |= {"NUMBA_CPU_NAME": cpu, "NUMBA_CPU_FEATURES": "", "NUMBA_CACHE_DIR": str(folder / cpu)}
    result = folder / f"{cpu or 'here'}.npz"
    process = subprocess.run(
        [sys.executable, HERE / "other_cpu.py", result], env=environment, capture_output=True, text=True
    )
    assert process.returncode == 0, process.stderr[-3000:]
    return dict(np.load(result))


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("cpu", "expected_tile"),
    [
        # expected_tile is [rows, vectors, has FMA].
        pytest.param("haswell", [6, 1, True], id="haswell"),
        pytest.param("x86-64", [2, 1, False], id="x86-64"),
    ],
)
def test_training_result_is_independent_of_cpu(cpu: str, expected_tile: list[int], tmp_path: Path) -> None:
    """Results are bit-identical if both CPUs have fused multiply-add, and otherwise equal up to rounding."""
    if "avx2" not in target.assembly(target._PROBE) and not target.HAS_FMA:
        pytest.skip("needs an x86-64 with AVX2")
    other_results, native_results = run_on(cpu, tmp_path), run_on("", tmp_path)
    assert other_results.pop("tile").tolist() == expected_tile
    for architecture, x in other_results.items():
        if cpu == "haswell":
            assert np.array_equal(native_results[architecture], x), architecture
        else:
            np.testing.assert_allclose(native_results[architecture], x, rtol=1e-3, atol=1e-4, err_msg=architecture)

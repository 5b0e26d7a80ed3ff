"""The micro-kernel of all matrix products: adds products to a small tile of sums that is held in registers.

    tile[r, v] += sum over runs and steps of left[r] * right[v]

left[r] is a scalar, right[v] a vector of 16 samples (lanes.py), and the tile is `rows` by `vectors` of such
vectors. All heavy computations are this one loop with different strides: the forward and backward passes of dense
layers and convolutions, their weight gradients, and the products in Winograd's convolution. `runs` is the outer loop
(over the rows of a convolution's kernel, say), `steps` the inner one. The caller chooses all strides.

The LLVM code is written out because Numba's vectoriser keeps accumulators in memory. ROWS and VECTORS are chosen so
that the tile fills the registers of the CPU the code is compiled for: a tile of 8 by 2 vectors uses 16 of AVX-512's 32
registers and reaches peak throughput. On AVX2 a vector needs two of the 16 registers, and on NEON four of the 32.
tests/builtin/kernels/test_target.py checks the assembly for each CPU. The terms of each sum are added in the same order
whatever the tile's size, so that every CPU with a fused multiply-add gets the same bits.
"""

from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from gossip.builtin.kernels.lanes import LANES, POINTER, VECTOR, call_llvm, multiply_add, splat_scalar
from gossip.builtin.kernels.target import REGISTER_FLOATS, REGISTERS
from gossip.kernels.compiling import kernel


def tile_size(register_floats, registers):
    """Return (rows, vectors) of the largest tile whose sums fit into the registers beside the operands."""
    vectors = 2 if register_floats >= LANES else 1
    row_registers = vectors * -(-LANES // register_floats)  # registers for the sums of a row
    return min(8, (registers - row_registers - 1) // row_registers), vectors


ROWS, VECTORS = tile_size(REGISTER_FLOATS, REGISTERS)
# The values of `start`, which initialises a tile: with zeros, with one bias per row, or with the existing output.
ZEROS, BIASES, ADD = range(3)
# The values of `finish`, which says how a tile is stored: unchanged, after a ReLU, or zeroed unless the mask is > 0.
PLAIN, RELU, MASKED = range(3)

SIZE = types.intp  # Numba's type for sizes, strides and other integer arguments
# The types and names of the arguments of `multiply`, in order.
_TYPES = (*(SIZE,) * 4, POINTER, *(SIZE,) * 2, *(POINTER,) * 2, *(POINTER, *(SIZE,) * 3) * 2, *(SIZE,) * 2)
_PARAMETERS = (
    *("rows", "vectors", "start", "finish"),
    *("out", "out_row", "out_gap", "bias", "mask"),
    *("left", "left_row", "left_step", "left_run"),
    *("right", "right_gap", "right_step", "right_run"),
    *("runs", "steps"),
)


@intrinsic
def _multiply(
    typing_context,
    rows, vectors, start, finish,
    out, out_row, out_gap, bias, mask,
    left, left_row, left_step, left_run,
    right, right_gap, right_step, right_run,
    runs, steps,
):  # fmt: skip
    """Emit the code of `multiply` inline, with one specialised version for each tile size."""

    def emit(context, builder, signature, args):
        arguments = dict(zip(_PARAMETERS, args, strict=True))
        end_block = builder.append_basic_block("tiles.done")
        default = builder.append_basic_block("tiles.none")
        int_type = arguments["rows"].type
        # Encode the tile size as one integer, 64 * vectors + rows, for the switch.
        size_code = builder.add(builder.mul(arguments["vectors"], ir.Constant(int_type, 64)), arguments["rows"])
        switch = builder.switch(size_code, default)
        for vector_count in range(1, VECTORS + 1):
            for row_count in range(1, ROWS + 1):
                block = builder.append_basic_block(f"tile.{row_count}x{vector_count}")
                switch.add_case(ir.Constant(int_type, 64 * vector_count + row_count), block)
                builder.position_at_end(block)
                _Tile(builder, arguments, row_count, vector_count).emit()
                builder.branch(end_block)
        builder.position_at_end(default)
        builder.unreachable()
        builder.position_at_end(end_block)
        return context.get_dummy_value()

    return types.void(*_TYPES), emit


class _Tile:
    """Emits the LLVM code for tiles of one size.

    `self.cells` lists the tile's (row, vector) positions. `sums` holds the LLVM value of each position's sum.
    """

    def __init__(self, builder, arguments, rows, vectors) -> None:
        self.builder = builder
        self.arguments = arguments
        self.cells = [(row, vector) for row in range(rows) for vector in range(vectors)]
        self.rows = range(rows)
        self.vectors = range(vectors)
        self.index_type = arguments["steps"].type

    def emit(self) -> None:
        sums = self._begin()
        sums = self._loop("runs", ("left", "right"), "_run", sums, self._run)
        self._finish(sums)

    def _run(self, pointers, sums):
        return self._loop("steps", pointers, "_step", sums, self._step)

    def _step(self, pointers, sums):
        """Add the product of every row's scalar with every vector."""
        builder = self.builder
        left, right = pointers
        vectors = [self._load(self._offset(right, "right_gap", vector)) for vector in self.vectors]
        result = []
        for row in self.rows:
            scalar = splat_scalar(builder, builder.load(self._offset(left, "left_row", row)))
            result += [multiply_add(builder, scalar, vectors[v], sums[row * len(vectors) + v]) for v in self.vectors]
        return result

    def _loop(self, count_name, pointers, stride_suffix, sums, body):
        """Emit a loop that repeats sums = body(pointers, sums), and advances each pointer by its stride.

        `count_name` names the argument with the number of iterations. The strides are the arguments whose names are
        "left" and "right" followed by `stride_suffix`.
        """
        builder = self.builder
        names = ("left", "right")
        initial_pointers = [self.arguments[pointer] if isinstance(pointer, str) else pointer for pointer in pointers]
        entry_block = builder.block
        block = builder.append_basic_block(count_name)
        builder.branch(block)
        builder.position_at_end(block)
        index = builder.phi(self.index_type)
        index.add_incoming(ir.Constant(self.index_type, 0), entry_block)
        pointer_phis = [builder.phi(pointer.type) for pointer in initial_pointers]
        sum_phis = [builder.phi(VECTOR) for _ in sums]
        for phi, value in zip((*pointer_phis, *sum_phis), (*initial_pointers, *sums), strict=True):
            phi.add_incoming(value, entry_block)
        sums = body(pointer_phis, sum_phis)
        next_pointers = [
            builder.gep(pointer, [self.arguments[name + stride_suffix]])
            for name, pointer in zip(names, pointer_phis, strict=True)
        ]
        next_index = builder.add(index, ir.Constant(self.index_type, 1))
        for phi, value in zip((index, *pointer_phis, *sum_phis), (next_index, *next_pointers, *sums), strict=True):
            phi.add_incoming(value, builder.block)
        exit_block = builder.append_basic_block(f"{count_name}.done")
        builder.cbranch(builder.icmp_signed("<", next_index, self.arguments[count_name]), block, exit_block)
        builder.position_at_end(exit_block)
        return sums

    def _begin(self):
        """Emit the initial values of the tile's sums, for `start` equal to ZEROS, BIASES or ADD."""
        zero = ir.Constant(VECTOR, None)

        def biases():
            bias_values = [
                self.builder.load(self.builder.gep(self.arguments["bias"], [self._constant(r)])) for r in self.rows
            ]
            return [splat_scalar(self.builder, bias_values[row]) for row, _ in self.cells]

        def current_output():
            return [self._load(self._cell_pointer("out", *cell)) for cell in self.cells]

        return self._switch("start", [zero] * len(self.cells), {BIASES: biases, ADD: current_output})

    def _finish(self, sums) -> None:
        builder = self.builder
        zero = ir.Constant(VECTOR, None)

        def relu():
            return [call_llvm(builder, "llvm.maximum", (cell, zero)) for cell in sums]

        def masked():
            masks = [self._load(self._cell_pointer("mask", *cell)) for cell in self.cells]
            return [
                builder.select(builder.fcmp_ordered(">", mask, zero), cell, zero)
                for mask, cell in zip(masks, sums, strict=True)
            ]

        sums = self._switch("finish", sums, {RELU: relu, MASKED: masked})
        for cell, value in zip(self.cells, sums, strict=True):
            pointer = builder.bitcast(self._cell_pointer("out", *cell), VECTOR.as_pointer())
            builder.store(value, pointer, align=4)

    def _switch(self, name, otherwise, cases):
        """Emit a switch on the argument `name`, and return the selected case's values, or `otherwise` by default."""
        builder = self.builder
        exit_block = builder.append_basic_block(f"{name}.done")
        switch = builder.switch(self.arguments[name], exit_block)
        incoming = [(builder.block, otherwise)]
        for value, case in cases.items():
            block = builder.append_basic_block(f"{name}.{value}")
            switch.add_case(self._constant(value), block)
            builder.position_at_end(block)
            incoming.append((block, case()))
            builder.branch(exit_block)
        builder.position_at_end(exit_block)
        phis = [builder.phi(VECTOR) for _ in self.cells]
        for block, values in incoming:
            for phi, value in zip(phis, values, strict=True):
                phi.add_incoming(value, block)
        return phis

    def _cell_pointer(self, base, row, vector):
        return self._offset(self._offset(self.arguments[base], "out_row", row), "out_gap", vector)

    def _offset(self, pointer, stride_name, index):
        if index == 0:
            return pointer
        return self.builder.gep(pointer, [self.builder.mul(self.arguments[stride_name], self._constant(index))])

    def _load(self, pointer):
        return self.builder.load(self.builder.bitcast(pointer, VECTOR.as_pointer()), align=4)

    def _constant(self, value):
        return ir.Constant(self.index_type, value)


@kernel
def multiply(
    rows, vectors, start, finish,
    out, out_row, out_gap, bias, mask,
    left, left_row, left_step, left_run,
    right, right_gap, right_step, right_run,
    runs, steps,
):  # fmt: skip
    """Compute one tile. Pointers come from `lanes.at`, and strides are in floats. There are no bounds checks.

    Args:
        rows, vectors: The size of the tile, from 1 to ROWS and from 1 to VECTORS.
        start: ZEROS, BIASES or ADD.
        finish: PLAIN, RELU or MASKED.
        out, out_row, out_gap: The output, and its strides between rows and between vectors.
        bias: One float per row. It is read only if `start` is BIASES.
        mask: Has the same strides as `out`. It is read only if `finish` is MASKED.
        left, left_row, left_step, left_run: The scalar operand, and its strides between rows, steps and runs.
        right, right_gap, right_step, right_run: The vector operand, and its strides between vectors, steps and runs.
        runs, steps: The iteration counts of the outer and the inner loop, each at least 1.
    """
    _multiply(
        rows, vectors, start, finish,
        out, out_row, out_gap, bias, mask,
        left, left_row, left_step, left_run,
        right, right_gap, right_step, right_run,
        runs, steps,
    )  # fmt: skip

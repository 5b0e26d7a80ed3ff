"""The table that describes a model to the kernels: one row per operation, all int64.

Kernels pass a row by its address, which `row_address` returns, and dereference it with `fields`. For example,
`fields(row).height` is the height of the layer's input. Fields that end in `_at` are offsets, and `other` is the
shortcut tensor of a residual connection.
"""

import numpy as np
from numba import from_dtype, types
from numba.extending import intrinsic

DENSE, CONV, MAXPOOL, MEANPOOL, RELU_ALONE, BATCHNORM, GROUPNORM, SUM = range(8)
TABLE_ROW = np.dtype(
    [
        (name, np.int64)
        for name in (
            *("kind", "layer_index"),  # the operation, and the zero-based index of its layer
            *("has_relu", "adds"),  # whether a ReLU is applied to the outputs, and whether `other` is added to them
            # Offsets in the flat parameter vector. biases_at is -1 if the layer has no biases.
            *("weights_at", "biases_at", "parameters_end", "statistics_at"),
            # Offsets of activations and their gradients, within the workspace memory of one group of 16 samples.
            *("input_at", "output_at", "other_at", "cache_at"),
            *("input_grads_at", "output_grads_at", "other_grads_at"),
            # Whether to compute the gradients of the parameters, of the input, and of the shortcut.
            *("needs_gradient", "needs_input_grads", "needs_other_grads"),
            "keeps_statistics",  # whether a batch normalisation is frozen, and so trains with its running statistics
            # The strength of batch renormalisation in this step, from 0 (plain batch normalisation) to 100.
            "renormalises",
            # Whether the gradients of the input and the shortcut overwrite or accumulate (start), and whether a ReLU
            # mask is applied to them (finish). The values are constants of tile.py.
            *("start", "finish", "other_start", "other_finish"),
            "prepared_at",  # the offset of transformed weights or batch statistics in `Workspace.prepared`
            "winograd",  # the side of the output tile in Winograd's convolution (2 or 4), or 0 for direct convolution
            *("height", "width", "channels", "kernel", "stride", "padding", "out_height", "out_width", "out_channels"),
            "parts",  # number of channel groups in a group normalisation
        )
    ]
)
_RECORD = from_dtype(TABLE_ROW)
LAYER = types.CPointer(_RECORD)  # Numba's type for the address of a row


@intrinsic
def row_address(typing_context, table, index):
    """Return the address of table[index], without a bounds check."""

    def emit(context, builder, signature, args):
        data = context.make_array(signature.args[0])(context, builder, args[0]).data
        return builder.bitcast(builder.gep(data, [args[1]]), context.get_value_type(LAYER))

    return LAYER(table, types.intp), emit


@intrinsic
def fields(typing_context, row):
    """Dereference a row's address, so that its fields can be read."""

    def emit(context, builder, signature, args):
        return builder.bitcast(args[0], context.get_value_type(_RECORD))

    return _RECORD(LAYER), emit

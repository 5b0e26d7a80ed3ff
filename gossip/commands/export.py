"""`gossip export`: writes a model in a format that other programs run."""

from dataclasses import replace
from pathlib import Path

import click

from gossip.commands.options import FILE, as_json, flag
from gossip.commands.output import print_json
from gossip.errors import SpecError


@click.command()
@click.argument("model", metavar="RUN|MODEL.safetensors")
@click.argument("out", type=FILE, metavar="OUT.onnx")
@flag("--onnx", "Write an ONNX file, the only format so far.", name="is_onnx", required=True)
@as_json
def export(model: str, out: Path, is_onnx: bool) -> None:
    """Export a model as an ONNX file.

    The input "images" is uint8[n, height, width, channels], with pixels from 0 to 255, which the model normalises
    itself. The output "logits" is float32[n, classes]. The names of the classes are in the metadata.

    A model of photos includes its pretrained backbone. Give it the central square of each upright photo, resized to
    the size that this command prints.

    For tabular data, the input is "rows", float32[n, columns]. The metadata name the columns. You compute the
    derived ones, such as "log(price)" or "sex = male", and the model scales all of them itself.

    This needs the onnx package. If it is missing, the command says how to install it.

    Example: gossip export --onnx runs/mnist-mlp mnist.onnx
    """
    from gossip.builtin.models.onnx import graph_input_signature, save_onnx
    from gossip.builtin.runs.trained_model import open_model

    if out.exists() and out.suffix != ".onnx":  # avoid overwriting the model file by mistake
        raise SpecError(f"{out}: exists already and is not an .onnx file; choose another name, or remove it")
    trained = open_model(model)
    # `found` is the content of the model file. Older files do not store a table's columns, so these are added.
    portable = replace(trained.found, columns=trained.columns)
    result = save_onnx(portable, out)
    name, dtype, shape = graph_input_signature(portable)
    click.echo(
        f"wrote    {out}, {result['bytes']:,} bytes: {name} {dtype}[n, {', '.join(map(str, shape))}] "
        f"-> logits float32[n, {len(portable.classes)}]"
    )
    if portable.backbone:
        click.echo(f"backbone {portable.backbone}, included in the file")
        click.echo(f"input    {result['preprocessing']}")
    print_json(result)

"""`gossip data`: inspects a user's data, prepares them for training, and verifies a prepared data set.

Preparing converts the data into shuffled chunks of fixed-size samples.
"""

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.commands.options import as_json, option, text_option
from gossip.commands.output import print_json, progress, say
from gossip.errors import DataError, SpecError, cause
from gossip.platforms import shell
from gossip.ui.streams import printable

if TYPE_CHECKING:
    from gossip.builtin.models.portable import PortableModel
    from gossip.builtin.spec import Experiment
    from gossip.builtin.spec.own_data import Prepared
    from gossip.data.sources.account import FileSummary
    from gossip.data.sources.preparing import ImageOptions
    from gossip.data.sources.schema import ReadOptions

CLASSES_SHOWN = 40
COLUMNS_SHOWN = 40


class _Path(click.Path):
    """A path in which ~ is the home folder, even where quotes kept the shell from seeing it."""

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> Path:
        return Path(str(super().convert(value, parameter, context))).expanduser()


backbone = text_option(
    "--backbone NAME|FOLDER",
    "Frozen, pretrained network that the photos pass through: dinov2-small, mobilenetv3-large (faster), a folder "
    'with the weights of one, or "none".  [default: for photos, the most accurate one that takes under 10 min]',
)
label = text_option(
    "--label COLUMN",
    "Column of the table that holds the classes. For pictures also a level of folders (folder:2), or filename.  "
    "[default: detected]",
)
schema = option(
    "--schema FILE",
    "How to read DATA: its classes, and each column's role, type and unit. gossip data look writes one.  "
    "[default: detected]",
    type=_Path(),
)
group = text_option(
    "--group COLUMN",
    'Column that identifies a patient or object, whose samples stay on one side of the split, or "none". With '
    "--epsilon, each group is protected as a whole.  [default: detected]",
)


def parse_read_options(schema: Path | None, group: str) -> ReadOptions:
    """Combine the values of --schema and --group."""
    from gossip.data.sources.schema import ReadOptions

    return ReadOptions.from_user(schema, group)


def _parse_size(text: str) -> tuple[int, int]:
    numbers = text.lower().replace("×", "x").split("x")
    if not all(number.isdecimal() and 1 <= int(number) <= 1024 for number in numbers) or len(numbers) > 2:
        raise click.BadParameter(f"{text!r}: expected pixels up to 1024, such as 64, or 48x64 for height x width")
    return int(numbers[0]), int(numbers[-1])


def _parse_share(text: str) -> float:
    number = text.removesuffix("%").strip()
    if not number.replace(".", "", 1).isdecimal() or not 0 < float(number) < 100:
        raise click.BadParameter(f"{text!r}: expected a share such as 10%")
    return float(number) / 100


@click.group()
def data() -> None:
    """Inspect your own data, and prepare it for training.

    SOURCE is one of these: a folder with a subfolder for each class; a zip or tar file of such a folder; a CSV or JSONL
    file that lists pictures and their classes, or holds numbers; an .npz, Parquet, MNIST or CIFAR file.
    """


@data.command()
@click.argument("source", type=_Path())
@option("--sheet", "File for the picture.  [default: NAME-classes.png]", type=_Path())
@label
@schema
@group
@as_json
def look(source: Path, sheet: Path | None, label: str, schema: Path | None, group: str) -> None:
    """Show the classes and problems of a data set.

    Prints the number of samples in each class, the image size and anything unusual. Also draws a picture with the first
    images of each class, and saves how the data were read as NAME.schema.toml, which you can edit and give to --schema.
    """
    from gossip.builtin.spec.experiment import name_of
    from gossip.data.chunks import MANIFEST, chunk_name, decode_chunk_samples, parse_manifest
    from gossip.data.sources.features import describe_columns
    from gossip.ui.contact_sheet import contact_sheet, drawable_class_names, first_images_per_class

    data_set = open_or_prepare(source, label, read_options=parse_read_options(schema, group))
    recipe = data_set.recipe
    manifest = parse_manifest((data_set.folder / MANIFEST).read_bytes(), data_set.folder)
    # The number of training samples and of held-out samples in each class.
    counts, held_out = (dict(zip(recipe.classes, manifest.counts[part], strict=True)) for part in ("train", "test"))
    rows = [(name, f"{count:,}", f"{held_out[name]:,}") for name, count in counts.items()]
    _print_table(("class", "to train on", "held out"), rows, CLASSES_SHOWN, "classes")
    height, width, channels = recipe.shape
    summary = f"{len(recipe.classes):,} classes, {recipe.train_samples:,} to train on, {recipe.test_samples:,} held out"
    if manifest.columns:
        plural = "s" if len(manifest.columns) > 1 else ""
        click.echo(f"{summary}; {len(manifest.columns):,} number{plural} a row")
        label_rows = [(data_set.label, "the class; --label chooses another column")] if data_set.label else []
        columns = [*label_rows, *describe_columns(manifest.columns).items()]
        _print_table(("column", "read as"), columns, len(label_rows) + COLUMNS_SHOWN, "columns")
    elif recipe.backbone:
        click.echo(f"{summary}; {width:,} features of each photo, by {recipe.backbone}")
    else:
        click.echo(f"{summary}; images of {height}x{width} in {'colour' if channels == 3 else 'grey'}")
    for line in _sample_report(data_set).lines(data_set.warning_lines):
        say(f"  {line}")
    picture = ""
    if not (data_set.is_table or recipe.backbone):
        picture = str(sheet or Path(f"{name_of(source.resolve())}-classes.png"))
        chunks = (
            decode_chunk_samples((data_set.folder / chunk_name(number)).read_bytes(), recipe.shape)
            for number, chunk in enumerate(manifest.chunks)
            if chunk.part == "train"
        )
        try:
            images, labels = first_images_per_class(chunks, len(recipe.classes))
        except OSError as error:
            raise DataError(f"{data_set.folder}: a chunk cannot be read ({cause(error)}); prepare it again") from error
        names, legend = drawable_class_names(recipe.classes)
        contact_sheet(images, labels, names, counts=manifest.counts["train"]).save(picture)
        click.echo(f"picture  {picture}")
        if legend:
            say(f"  {legend}")
    result = {
        "classes": counts,
        "held_out": held_out,
        "shape": recipe.shape,
        # The JSON key "odd" holds the warnings about unusual data.
        "odd": data_set.warning_lines,
        "picture": picture,
    }
    saved_schema = schema or _save_schema(data_set, source)
    print_json(result | {"schema": str(saved_schema or "")} | _sample_report(data_set).as_json())


def _save_schema(data_set: Prepared, source: Path) -> Path | None:
    """Print the inferred schema and save it in the working folder, without overwriting a file that the user edited."""
    from gossip.builtin.spec.experiment import name_of
    from gossip.builtin.spec.own_data import SCHEMA

    if not (data_set.folder / SCHEMA).is_file():
        return None
    text = (data_set.folder / SCHEMA).read_text(encoding="utf-8")
    lines = [line[:200] for line in text.split("\n") if line and not line.startswith("#")]
    name = name_of(source.resolve())
    paths = (Path(f"{name}.schema.toml" if copy == 1 else f"{name}-{copy}.schema.toml") for copy in itertools.count(1))
    try:
        path = next(path for path in paths if not path.exists() or path.read_bytes() == text.encode())
        if not path.exists():
            path.write_bytes(text.encode())
    except OSError:  # the working folder is read-only
        path = data_set.folder / SCHEMA
    click.echo(f"schema   {path}")
    say(*(f"  {line}" for line in lines[:COLUMNS_SHOWN]), "  ..." if len(lines) > COLUMNS_SHOWN else "")
    click.echo(f"check or edit it, then\n  gossip train {shell.quote(source)} --schema {shell.quote(path)}")
    return path


@data.command()
@click.argument("source", type=_Path())
@option("--out", "Folder to write to.", required=True, type=_Path())
@text_option(
    "--size PIXELS", "Height and width of the images: 64, or 48x64.  [default: chosen from the data]", read=_parse_size
)
@option(
    "--grey/--colour",
    "Convert the images to grey or to colour.  [default: as in the data]",
    name="is_grey",
    default=None,
)
@option(
    "--fit",
    "For pictures of another shape: pad shows all of the picture, with margins; crop fills the image and cuts "
    "off the rest.",
    type=click.Choice(["pad", "crop"]),
    default="pad",
)
@text_option(
    "--held-out SHARE",
    "Share of each class to hold out for testing.  [default: the source's own test set, or else up to 20%]",
    read=_parse_share,
)
@option(
    "--seed", "Random seed for the order and for the held-out samples.", default=1, type=click.IntRange(0, 2**32 - 1)
)
@label
@schema
@group
@as_json
def prepare(source: Path, out: Path, label: str, schema: Path | None, group: str, **image_options: Any) -> None:
    """Prepare a data set for training.

    Writes SOURCE as small images in shuffled chunks. You can copy the resulting folder, or put it on any web server.
    The same source and options always give the same files. If the command is interrupted, run it again to continue.

    Example: gossip data prepare ~/pictures --size 128 --out pictures-128
    """
    from gossip.data.sources.preparing import ImageOptions

    options = ImageOptions(**{name: value for name, value in image_options.items() if value != ""})
    data_set = open_or_prepare(source, label, options, out, read_options=parse_read_options(schema, group))
    recipe = data_set.recipe
    say(*_sample_report(data_set).lines(data_set.warning_lines))
    sample_noun = "rows" if data_set.is_table else "images"
    click.echo(f"{recipe.train_samples:,} {sample_noun} to train on and {recipe.test_samples:,} held out, in {out}")
    click.echo(f"train on them with\n  gossip train {shell.quote(out)}")
    result = {"out": str(out), "train_samples": recipe.train_samples, "test_samples": recipe.test_samples}
    result |= _sample_report(data_set).as_json()
    print_json(
        result | {"manifest_sha256": recipe.files[0].sha256, "shape": recipe.shape, "odd": data_set.warning_lines}
    )


@data.command()
@click.argument("folder", type=_Path())
@as_json
def verify(folder: Path) -> None:
    """Check a prepared data set for damage.

    Reads every chunk and compares its checksum.
    """
    from gossip.data.chunks import damaged_chunks

    damaged = dict(damaged_chunks(folder))
    print_json({"damaged": damaged})
    if damaged:
        details = "; ".join(f"{name}: {reason}" for name, reason in list(damaged.items())[:5])
        raise DataError(
            f"{folder}: {len(damaged)} chunks are damaged: {details}; copy them again, or prepare the data again"
        )
    click.echo("every chunk is as it was")


def open_or_prepare(
    source: Path,
    label: str = "",
    image_options: ImageOptions | None = None,
    out: Path | None = None,
    backbone: str = "none",
    read_options: ReadOptions | None = None,
) -> Prepared:
    """Return the prepared copy of a data source, preparing it first if needed. Progress goes to standard error."""
    from gossip.builtin.spec.own_data import is_prepared, open_prepared, plan_preparation, refuse_options_for_prepared
    from gossip.data.sources.preparing import ImageOptions

    read_options = read_options or parse_read_options(None, "")
    if is_prepared(source):
        refuse_options_for_prepared(source, read_options)
        if out or label not in ("", open_prepared(source).label):
            raise DataError(
                f"{source}: prepared already, so these options cannot change it; give the original data: "
                "gossip data prepare SOURCE --out FOLDER"
            )
        return open_prepared(source)
    preparation = plan_preparation(source, label, image_options or ImageOptions(), out, backbone, read_options)
    say(preparation.choice.note)
    if (data_set := preparation.cached_result()) is not None:
        return data_set
    click.echo(preparation.forecast(), err=True)
    with progress() as report:
        return preparation.run(report)


def suggest_experiment(
    source: Path,
    nodes: int,
    label: str,
    init: str,
    changes: Mapping[str, Any],
    backbone: str = "",
    read_options: ReadOptions | None = None,
) -> Experiment:
    """Suggest an experiment for a user's data, print it, and save it in the working folder for editing.

    Args:
        source: The path of the data.
        nodes: The number of nodes that will train.
        label: The value of --label.
        init: A run or model file to fine-tune, or "".
        changes: Overrides of the settings, for this run only.
        backbone: The value of --backbone.
        read_options: The values of --schema and --group.
    """
    from gossip.builtin.runs.continuing import can_be_continued, continued_settings, prepare_continuation
    from gossip.builtin.runs.trained_model import model_file, open_model
    from gossip.builtin.spec import from_table
    from gossip.builtin.spec.experiment import name_of, with_suggested_head
    from gossip.builtin.spec.members_data import Own
    from gossip.builtin.spec.own_data import (
        format_experiment_file,
        image_options_for_model,
        is_prepared,
        suggest_settings,
    )
    from gossip.data.sources.preparing import ImageOptions
    from gossip.data.sources.schema import INFER

    model = model_file(init) if init else None
    initial_model = open_model(init) if init else None
    options = ImageOptions()
    if initial_model:
        options = image_options_for_model(initial_model.found)
        backbone = _initial_model_backbone(initial_model.found, backbone, init)
    # If the prepared data are features, the backbone must match them. If they are images, the backbone is applied to
    # them later.
    if backbone and is_prepared(source):
        changes = {**changes, "model.backbone": backbone}
    continuation = None
    if initial_model and can_be_continued(initial_model) and not is_prepared(source):
        with progress() as report:
            # `gossip train` has checked already whether the data had --epsilon.
            own = Own(
                data=source,
                label=label,
                report=report,
                say=say,
                without_epsilon=True,
                read_options=read_options or INFER,
            )
            continuation = prepare_continuation(initial_model, own)
        data_set = continuation.data
    else:
        data_set = open_or_prepare(source, label, options, backbone=backbone, read_options=read_options)
    say(*_sample_report(data_set).lines(data_set.warning_lines), *(continuation.notes if continuation else ()))
    name = name_of(source.expanduser().resolve())
    settings = suggest_settings(data_set, name, nodes, model)
    if initial_model and continuation and continuation.keeps_classes:
        settings["train"] = continued_settings(initial_model, data_set, settings["train"])
    elif initial_model and not continuation:
        say("the model is fitted to these samples alone, and may forget earlier ones; to prevent that, include them")
    path = Path(f"{name}.toml")
    settings = with_suggested_head(settings, changes, str(path)) or settings
    editable_part = "anything but the backbone" if data_set.recipe.backbone else "what you like"
    text = format_experiment_file(
        settings, f"Made for {source}. Change {editable_part}, and train it with: gossip train {shell.quote(path)}"
    )
    click.echo(text)
    if not path.exists():
        with contextlib.suppress(OSError):
            path.write_text(text, encoding="utf-8")
            click.echo(f"experiment {path}")
    elif path.read_text(encoding="utf-8", errors="replace") != text:
        click.echo(
            f"{path} exists with other settings and is not used here; to train with those: "
            f"gossip train {shell.quote(path)}"
        )
    return from_table(settings, changes, str(path))


def _sample_report(data_set: Prepared) -> FileSummary:
    """Return the record of which samples were used and which were left out."""
    from gossip.data.sources.account import load_file_summary

    return load_file_summary(data_set.folder)


def _initial_model_backbone(initial_model: PortableModel, backbone_option: str, name: str) -> str:
    """Return the backbone of the initial model, or "none". Raises SpecError if the user asks for another."""
    from gossip.builtin.spec.photos import requested_backbone

    model_backbone = initial_model.backbone or "none"
    if not backbone_option:
        return model_backbone
    backbone = requested_backbone(backbone_option)
    requested_name = backbone.name if backbone else "none"
    if requested_name != model_backbone:
        raise SpecError(
            f"--backbone {backbone_option}: the backbone of {name} is {model_backbone}; leave out --backbone or --init"
        )
    return model_backbone


def _print_table(headers: Sequence[str], rows: Sequence[Sequence[str]], rows_max: int, plural_noun: str) -> None:
    """Print up to `rows_max` rows, and the number of rows that were omitted."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(*headers, pad_edge=False)
    for row in rows[:rows_max]:
        table.add_row(*(Text(printable(cell)) for cell in row))
    Console(highlight=False).print(table)
    if len(rows) > rows_max:
        click.echo(f"and {len(rows) - rows_max:,} more {plural_noun}")

"""`gossip data`: look at data of one's own, prepare it for training, check a prepared set."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossip.errors import DataError, SpecError, cause
from gossip.platforms import shell

if TYPE_CHECKING:
    from gossip.data.sources.account import Account
    from gossip.data.sources.preparing import ImageOptions, Report
    from gossip.models.portable import PortableModel
    from gossip.spec import Experiment
    from gossip.spec.own_data import Prepared

CLASSES_SHOWN = 40
COLUMNS_SHOWN = 40
SAY_EVERY_S = 5.0


class _Path(click.Path):
    """A path in which ~ is the home folder, even where quotes kept the shell from seeing it."""

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> Path:
        return Path(str(super().convert(value, parameter, context))).expanduser()


backbone = click.option(
    "--backbone",
    default="",
    metavar="NAME|FOLDER",
    help=(
        "Frozen, pretrained network that the photos pass through: dinov2-small, mobilenetv3-large (faster), a folder "
        'with the weights of one, or "none".  [default: for photos, the most accurate one that takes under 10 min]'
    ),
)
label = click.option(
    "--label",
    default="",
    metavar="COLUMN",
    help=(
        "Column of the table that holds the classes. For pictures also a level of folders (folder:2), or filename.  "
        "[default: detected]"
    ),
)
as_json = click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object on the last line.")


def _size(context: click.Context, option: click.Parameter, text: str) -> tuple[int, int] | None:
    if not text:
        return None
    numbers = text.lower().replace("×", "x").split("x")
    if not all(number.isdecimal() and 1 <= int(number) <= 1024 for number in numbers) or len(numbers) > 2:
        raise click.BadParameter(f"{text!r}: expected pixels up to 1024, such as 64, or 48x64 for height x width")
    return int(numbers[0]), int(numbers[-1])


def _share(context: click.Context, option: click.Parameter, text: str) -> float | None:
    if not text:
        return None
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
@click.option("--sheet", type=_Path(), help="File for the picture.  [default: NAME-classes.png]")
@label
@as_json
def look(source: Path, sheet: Path | None, label: str, as_json: bool) -> None:
    """Show the classes and problems of a data set.

    Prints the number of samples in each class, the image size and anything unusual. Also draws a picture with the first
    images of each class.
    """
    from gossip.data.chunks import MANIFEST, chunk_name, parse_manifest, samples_in
    from gossip.observe import strict_json
    from gossip.spec.experiment import name_of
    from gossip.ui.console import printable
    from gossip.ui.contact_sheet import contact_sheet, few_of_each, legible

    found = prepared(source, label)
    recipe = found.recipe
    manifest = parse_manifest((found.folder / MANIFEST).read_bytes(), found.folder)
    counts, held_out = (dict(zip(recipe.classes, manifest.counts[part], strict=True)) for part in ("train", "test"))
    _print_classes(counts, held_out)
    height, width, channels = recipe.shape
    what = f"{len(recipe.classes):,} classes, {recipe.train_samples:,} to train on, {recipe.test_samples:,} held out"
    if manifest.columns:
        click.echo(f"{what}; {len(manifest.columns):,} number{'s' * (len(manifest.columns) > 1)} a row")
        _print_columns(found.label, manifest.columns)
    elif recipe.backbone:
        click.echo(f"{what}; {width:,} features of each photo, by {recipe.backbone}")
    else:
        click.echo(f"{what}; images of {height}x{width} in {'colour' if channels == 3 else 'grey'}")
    for line in _account(found).lines(found.odd):
        click.echo(f"  {line}")
    picture = ""
    if not (found.is_table or recipe.backbone):
        picture = str(sheet or Path(f"{name_of(source.resolve())}-classes.png"))
        chunks = (
            samples_in((found.folder / chunk_name(number)).read_bytes(), recipe.shape)
            for number, chunk in enumerate(manifest.chunks)
            if chunk.part == "train"
        )
        try:
            images, labels = few_of_each(chunks, len(recipe.classes))
        except OSError as error:
            raise DataError(f"{found.folder}: a chunk cannot be read ({cause(error)}); prepare it again") from error
        names, legend = legible(recipe.classes)
        contact_sheet(images, labels, names, counts=manifest.counts["train"]).save(picture)
        click.echo(f"picture  {picture}")
        if legend:
            click.echo(f"  {printable(legend)}")
    if as_json:
        result = {"classes": counts, "held_out": held_out, "shape": recipe.shape, "odd": found.odd, "picture": picture}
        click.echo(strict_json(result | _account(found).as_json()))


@data.command()
@click.argument("source", type=_Path())
@click.option("--out", required=True, type=_Path(), help="Folder to write to.")
@click.option(
    "--size",
    default="",
    callback=_size,
    metavar="PIXELS",
    help="Height and width of the images: 64, or 48x64.  [default: chosen from the data]",
)
@click.option(
    "--grey/--colour", default=None, help="Convert the images to grey or to colour.  [default: as in the data]"
)
@click.option(
    "--fit",
    type=click.Choice(["pad", "crop"]),
    default="pad",
    show_default=True,
    help=(
        "For pictures of another shape: pad shows all of the picture, with margins; crop fills the image and cuts "
        "off the rest."
    ),
)
@click.option(
    "--held-out",
    default="",
    callback=_share,
    metavar="SHARE",
    help="Share of each class to hold out for testing.  [default: the source's own test set, or else up to 20%]",
)
@click.option(
    "--seed",
    default=1,
    show_default=True,
    type=click.IntRange(0, 2**32 - 1),
    help="Random seed for the order and for the held-out samples.",
)
@label
@as_json
def prepare(
    source: Path,
    out: Path,
    size: tuple[int, int] | None,
    grey: bool | None,
    fit: Any,
    held_out: float | None,
    seed: int,
    label: str,
    as_json: bool,
) -> None:
    """Prepare a data set for training.

    Writes SOURCE as small images in shuffled chunks. You can copy the resulting folder, or put it on any web server.
    The same source and options always give the same files. If the command is interrupted, run it again to continue.

    Example: gossip data prepare ~/pictures --size 128 --out pictures-128
    """
    from gossip.data.sources.preparing import ImageOptions
    from gossip.observe import strict_json

    found = prepared(source, label, ImageOptions(size, grey, fit, held_out, seed), out)
    recipe = found.recipe
    for line in _account(found).lines(found.odd):
        click.echo(line)
    what = "rows" if found.is_table else "images"
    click.echo(f"{recipe.train_samples:,} {what} to train on and {recipe.test_samples:,} held out, in {out}")
    click.echo(f"train on them with\n  gossip train {shell.quote(out)}")
    if as_json:
        told = {"out": str(out), "train_samples": recipe.train_samples, "test_samples": recipe.test_samples}
        told |= _account(found).as_json()
        click.echo(
            strict_json(told | {"manifest_sha256": recipe.files[0].sha256, "shape": recipe.shape, "odd": found.odd})
        )


@data.command()
@click.argument("folder", type=_Path())
@as_json
def verify(folder: Path, as_json: bool) -> None:
    """Check a prepared data set for damage.

    Reads every chunk and compares its checksum.
    """
    from gossip.data.chunks import damaged_chunks
    from gossip.observe import strict_json

    damaged = dict(damaged_chunks(folder))
    if as_json:
        click.echo(strict_json({"damaged": damaged}))
    if damaged:
        named = "; ".join(f"{name}: {why}" for name, why in list(damaged.items())[:5])
        raise DataError(
            f"{folder}: {len(damaged)} chunks are damaged: {named}; copy them again, or prepare the data again"
        )
    click.echo("every chunk is as it was")


def prepared(
    source: Path, label: str = "", wishes: ImageOptions | None = None, out: Path | None = None, backbone: str = "none"
) -> Prepared:
    """The prepared data set of a source, made where there is none yet, with progress on standard error.

    backbone: as the option has it.
    """
    from gossip.data.sources.preparing import ImageOptions
    from gossip.spec.own_data import is_prepared, open_prepared, preparation_of

    if is_prepared(source):
        if out or label not in ("", open_prepared(source).label):
            raise DataError(
                f"{source}: prepared already, so these options cannot change it; give the original data: "
                "gossip data prepare SOURCE --out FOLDER"
            )
        return open_prepared(source)
    work = preparation_of(source, label, wishes or ImageOptions(), out, backbone)
    if work.choice.note:
        click.echo(work.choice.note)
    if (found := work.finished()) is not None:
        return found
    click.echo(work.forecast(), err=True)
    with preparing() as report:
        return work.run(report)


def suggest_experiment(
    source: Path, nodes: int, label: str, init: str, changes: Mapping[str, Any], backbone: str = ""
) -> Experiment:
    """An experiment for a source, printed, and written into the working folder as a file to keep and change.

    changes: for this run alone, as for `load`.
    """
    from gossip.data.sources.preparing import ImageOptions
    from gossip.models.portable import read
    from gossip.runs.trained_model import model_file
    from gossip.spec import from_table
    from gossip.spec.experiment import name_of, with_suggested_head
    from gossip.spec.own_data import as_file, is_prepared, like, suggested

    model = model_file(init) if init else None
    options = ImageOptions()
    if model:
        trained = read(model)
        options, backbone = like(trained), _backbone_of(trained, backbone, init)
    if backbone and is_prepared(source):  # the experiment's backbone is checked against it, or applied to it
        changes = {**changes, "model.backbone": backbone}
    found = prepared(source, label, options, backbone=backbone)
    for line in _account(found).lines(found.odd):
        click.echo(line)
    name = name_of(source.expanduser().resolve())
    table, path = suggested(found, name, nodes, model), Path(f"{name}.toml")
    table = with_suggested_head(table, changes, str(path)) or table
    free = "anything but the backbone" if found.recipe.backbone else "what you like"
    text = as_file(table, f"Made for {source}. Change {free}, and train it with: gossip train {shell.quote(path)}")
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
    return from_table(table, changes, str(path))


def _account(found: Prepared) -> Account:
    from gossip.data.sources.account import account_in

    return account_in(found.folder)


def _backbone_of(trained: PortableModel, wish: str, name: str) -> str:
    """The backbone of a model to begin with, or "none". Raises SpecError where the user asks for another."""
    from gossip.spec.photos import wished_backbone

    its = trained.backbone or "none"
    if wish and (mine.name if (mine := wished_backbone(wish)) else "none") != its:
        raise SpecError(f"--backbone {wish}: the backbone of {name} is {its}; leave out --backbone or --init")
    return its


def _print_columns(label: str, columns: Sequence[tuple[str, float, float]]) -> None:
    """Print as what each column of a table was read."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    from gossip.data.sources.features import described
    from gossip.ui.console import printable

    found = described(columns)
    table = Table("column", "read as", pad_edge=False)
    if label:
        table.add_row(Text(printable(label)), "the class; --label chooses another column")
    for title, words in list(found.items())[:COLUMNS_SHOWN]:
        table.add_row(Text(printable(title)), Text(printable(words)))
    Console(highlight=False).print(table)
    if len(found) > COLUMNS_SHOWN:
        click.echo(f"and {len(found) - COLUMNS_SHOWN:,} more columns")


def _print_classes(counts: dict[str, int], held_out: dict[str, int]) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    from gossip.ui.console import printable

    table = Table("class", "to train on", "held out", pad_edge=False)
    for name, count in list(counts.items())[:CLASSES_SHOWN]:
        table.add_row(Text(printable(name)), f"{count:,}", f"{held_out[name]:,}")
    Console(highlight=False).print(table)
    if len(counts) > CLASSES_SHOWN:
        click.echo(f"and {len(counts) - CLASSES_SHOWN:,} more classes")


@contextlib.contextmanager
def preparing(doing: str = "") -> Iterator[Report]:
    """Progress on standard error: a bar that appears with the first report and is gone at the end, or lines.

    doing: what the progress is of, if not of preparing data.
    """
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (TextColumn(doing or "preparing"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    console = Console(stderr=True)
    if not console.is_terminal:
        yield ProgressLines(err=True, doing=doing)
        return
    bar = Progress(*columns, console=console, transient=True)
    task = bar.add_task("", total=None)

    def report(done: int, total: int) -> None:
        bar.update(task, completed=done, total=total)
        bar.start()  # not earlier: a download may come first, with a bar of its own

    try:
        yield report
    finally:
        bar.stop()


class ProgressLines:
    """Progress of the preparation in lines, for a log or a console that is open already. err: on standard error."""

    def __init__(self, *, err: bool = False, doing: str = "") -> None:
        self._doing = doing or "preparing your data"
        self._err, self._next_at = err, time.perf_counter() + SAY_EVERY_S

    def __call__(self, done: int, total: int) -> None:
        if time.perf_counter() >= self._next_at:
            self._next_at = time.perf_counter() + SAY_EVERY_S
            click.echo(f"{self._doing}: {done:,} of {total:,}", err=self._err)

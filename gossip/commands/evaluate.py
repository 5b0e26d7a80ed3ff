"""`gossip eval` and `gossip predict`: a model's held-out accuracy and confusion matrix, and its class for an image."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from gossip.builtin.runs.class_report import class_lines, class_report
from gossip.builtin.runs.held_out_photos import NO_PHOTOS_MESSAGE, Previews
from gossip.builtin.runs.mistakes import MISTAKES_MAX, Mistake, examine
from gossip.builtin.runs.trained_model import TrainedModel, is_dark_on_light, open_model
from gossip.commands.held_out import HeldOut, held_out_for
from gossip.commands.output import say
from gossip.commands.predict_many import write_csv
from gossip.errors import SpecError, writing_to
from gossip.node.folder import RunFolder
from gossip.node.history import probability_lines
from gossip.platforms import shell
from gossip.ui.contact_sheet import CAPTIONED_TILE_PIXELS, captioned_sheet, drawable_class_names
from gossip.ui.streams import printable

# Thresholds for the mean brightness (0 to 1) of the training images. Below DARK_MEAN_MAX, the images are probably light
# on a dark background. Above BRIGHT_MEAN_MIN, they are probably dark on a light background.
DARK_MEAN_MAX, BRIGHT_MEAN_MIN = 0.4, 0.6
MODEL_WRITE_DELAY_MAX_S = 5.0  # maximum time between a node's final checkpoint and its model file
# The number of confusions listed per class if the confusion matrix does not fit the terminal.
CONFUSIONS_SHOWN_PER_CLASS = 3
TOP_MISTAKES_SHOWN = 10  # the number of misclassified samples printed; --mistakes and --json give more
PICTURES_SHOWN = 60
MISSING_GREY = 224  # the grey level of the placeholder for a missing photo
CSV_SUFFIX, IMAGE_SUFFIXES = ".csv", (".png", ".jpg", ".jpeg", ".webp")  # the file types that --mistakes can write


def evaluate_run(name: str, data_dir: str, recipe_name: str = "", mistakes: Path | None = None) -> dict[str, Any]:
    """Evaluate a model on all held-out samples, and print its confusion matrix and most confident mistakes.

    Args:
        name: The run or model file, as for `open_model`.
        data_dir: The location of the data; "" for the default.
        recipe_name: A recipe's name or .toml file; "" for the data set that the model was trained on.
        mistakes: An image file for the misclassified pictures, or a .csv file for a list of all mistakes.

    Returns:
        The result for --json.

    Raises:
        GossipError: If the model or data cannot be read, or `mistakes` cannot be written.
    """
    trained = open_model(name)
    _warn_if_model_is_stale(trained.path)
    writes_csv = mistakes is not None and mistakes.suffix.lower() == CSV_SUFFIX
    if mistakes is not None and not writes_csv:
        if trained.is_of_table:
            raise SpecError(
                f"{mistakes}: table rows cannot be drawn as a picture; expected a name that ends in {CSV_SUFFIX}"
            )
        if mistakes.suffix.lower() not in IMAGE_SUFFIXES:
            raise SpecError(f"{mistakes}: expected a name that ends in {IMAGE_SUFFIXES[0]} or {CSV_SUFFIX}")
    held_out = held_out_for(trained, name, data_dir, recipe_name)
    say(*held_out.notes)
    dataset, labels, classes = held_out.dataset, held_out.dataset.test_labels, trained.classes
    evaluation = examine(trained, dataset, labels, max_mistakes=len(labels) if writes_csv else MISTAKES_MAX)
    _print_confusion(evaluation.confusion, classes)
    _print_mistakes(evaluation.mistakes, classes)
    if mistakes is not None:
        if writes_csv:
            _list_mistakes(mistakes, evaluation.mistakes, classes)
        else:
            _draw_mistakes(mistakes, evaluation.mistakes, classes, held_out)
        print(f"wrote    {mistakes}")
    counts = zip(evaluation.confusion.diagonal().tolist(), evaluation.confusion.sum(axis=1).tolist(), strict=True)
    report = class_report(dict(zip(classes, counts, strict=True)))
    say(*class_lines(report), *probability_lines(evaluation.metrics))
    print(f"accuracy {evaluation.accuracy:.2%}, loss {evaluation.loss:.4f} on {len(dataset.test_labels):,} samples")
    return {
        "run": str(trained.path),
        "accuracy": evaluation.accuracy,
        "loss": evaluation.loss,
        **evaluation.metrics,
        "samples": len(dataset.test_labels),
        "classes": list(classes),
        "confusion": evaluation.confusion.tolist(),
        "mistakes": [mistake.to_json_dict(classes) for mistake in evaluation.mistakes[:MISTAKES_MAX]],
        **report,
    }


def predict_image(name: str, image: Path, invert: bool | None = None) -> dict[str, Any]:
    """Classify one image, preprocessed like the training images, and print the most likely classes.

    Args:
        name: The run or model file, as for `open_model`.
        image: The image file.
        invert: Whether to invert the brightness first. None inverts only if the image is dark on light and the model
            is known to be trained on light digits on a dark background.

    Returns:
        The result for --json, including every class's probability.
    """
    trained = open_model(name)
    _warn_if_model_is_stale(trained.path)
    pixels = trained.read(image)
    invert, note = (invert, "") if invert is not None else _should_invert(pixels, trained)
    [answer], [scores] = trained.predict(255 - pixels if invert else pixels)
    probabilities = {label: float(probability) for label, probability in zip(trained.classes, scores, strict=True)}
    ranked = sorted(probabilities.items(), key=lambda item: -item[1])
    for label, probability in ranked[:3]:
        print(f"{probability:6.1%}  {printable(label)}")
    if answer != ranked[0][0]:
        print(f"the answer is {printable(answer)}, since the model was trained to find rare classes too")
    say(note)
    return {
        "run": str(trained.path),
        "image": str(image),
        "class": answer,
        "probabilities": probabilities,
        "inverted": invert,
    }


def _should_invert(pixels: np.ndarray, trained: TrainedModel) -> tuple[bool, str]:
    """Return whether to invert the image's brightness, and a message for the user, which may be empty."""
    if trained.sees_inverted(pixels):
        return (
            True,
            "the picture was inverted: the model learnt light digits on dark (--no-invert leaves it as it is)",
        )
    has_light_background = is_dark_on_light(pixels)
    # The mean brightness of the training images, from the model file (`found`). It is used only for grey images.
    mean = trained.found.mean[0] if trained.found.shape[2] == 1 else 0
    # A mean of exactly 0 or 1 is a placeholder rather than a measurement.
    differs_from_training = (0 < mean < DARK_MEAN_MAX) if has_light_background else (BRIGHT_MEAN_MIN < mean < 1)
    if differs_from_training:
        polarity = "dark on light" if has_light_background else "light on dark"
        return False, f"the picture is {polarity}, the training images were probably not: if so, try --invert"
    return False, ""


def _warn_if_model_is_stale(run: Path) -> None:
    """Warn if the model file is older than the checkpoints, as when a resumed node was killed before it saved."""
    checkpoints = RunFolder(run).checkpoints.paths() if run.is_dir() else []
    if checkpoints and _latest_mtime(*checkpoints) > _latest_mtime(RunFolder(run).model) + MODEL_WRITE_DELAY_MAX_S:
        print(
            "this model is older than the run's last checkpoint: start the node again "
            f"(gossip node --run-dir {shell.quote(run)}), and stop it to save a newer model",
            file=sys.stderr,
        )


def _latest_mtime(*files: Path) -> float:
    """Return the latest modification time of the files, or 0 if one was deleted meanwhile."""
    try:
        return max(path.stat().st_mtime for path in files)
    except OSError:
        return 0.0


def _print_confusion(confusion: np.ndarray, classes: tuple[str, ...]) -> None:
    """Print the confusion matrix (rows: true class, columns: predicted class) and each class's accuracy.

    If the columns do not fit the terminal, each class's most frequent mistakes are printed instead.
    """
    console = Console(highlight=False)
    table = Table(title="rows: true class, columns: predicted class", title_justify="left", pad_edge=False)
    table.add_column("", style="bold", no_wrap=True)
    for name in (*classes, "right"):
        table.add_column(Text(printable(name)), justify="right", no_wrap=True)
    for label, (name, row) in enumerate(zip(classes, confusion, strict=True)):
        cells = [
            Text(f"{count}" if count or label == predicted else "·", style="green" if label == predicted else "")
            for predicted, count in enumerate(row)
        ]
        table.add_row(Text(printable(name)), *cells, _format_recall(row, label))
    if console.measure(table, options=console.options.update(max_width=10_000)).maximum > console.width:
        table = Table("", "right", "taken for", pad_edge=False)
        for label, (name, row) in enumerate(zip(classes, confusion, strict=True)):
            confused_with = [other for other in np.argsort(-row, kind="stable") if other != label and row[other]]
            mistakes = ", ".join(
                f"{classes[other]} ({row[other]})" for other in confused_with[:CONFUSIONS_SHOWN_PER_CLASS]
            )
            table.add_row(Text(printable(name)), _format_recall(row, label), Text(printable(mistakes)))
    console.print(table)


def _print_mistakes(mistakes: Sequence[Mistake], classes: tuple[str, ...]) -> None:
    """Print the held-out samples that the model gets wrong with the highest probability."""
    if not mistakes:
        return
    text_columns = [Column(header, overflow="fold") for header in ("sample", "class", "taken for")]
    confidence_column = Column("sure", justify="right", no_wrap=True)
    table = Table(
        *text_columns, confidence_column, title="most confident mistakes", title_justify="left", pad_edge=False
    )
    if any(mistake.values for mistake in mistakes):  # for a table: the cells that contributed most to the mistake
        table.add_column("misled by", overflow="fold")
    for mistake in mistakes[:TOP_MISTAKES_SHOWN]:
        row_cells = (mistake.title, classes[mistake.label], classes[mistake.answer], f"{mistake.probability:.1%}")
        values = (
            [", ".join(f"{name} = {value}" for name, value in mistake.values.items())] if len(table.columns) > 4 else []
        )
        table.add_row(*(Text(printable(cell)) for cell in (*row_cells, *values)))
    Console(highlight=False).print(table)


def _list_mistakes(out: Path, mistakes: Sequence[Mistake], classes: tuple[str, ...]) -> None:
    """Write all mistakes to a CSV file, the most confident first. Raises SpecError if writing fails."""
    header = ("sample", "name", "class", "taken for", "probability")
    rows = [
        (
            str(mistake.sample),
            mistake.name,
            classes[mistake.label],
            classes[mistake.answer],
            f"{mistake.probability:.4f}",
        )
        for mistake in mistakes
    ]
    write_csv(out, [header, *rows])


def _draw_mistakes(out: Path, mistakes: Sequence[Mistake], classes: tuple[str, ...], held_out: HeldOut) -> None:
    """Save a grid of the most confident mistakes with their true and predicted classes. Raises SpecError."""
    shown = mistakes[:PICTURES_SHOWN]
    names, legend = drawable_class_names(classes)
    say(legend)
    captions = [
        (names[mistake.label], f"taken for {names[mistake.answer]}", f"{mistake.probability:.1%} sure", mistake.title)
        for mistake in shown
    ]
    samples = [mistake.sample for mistake in shown]
    images = _photos(samples, held_out.previews) if held_out.previews else held_out.dataset.test_images[samples]
    with writing_to(out, "choose another file"):
        captioned_sheet(images, captions).save(out)


def _photos(samples: Sequence[int], previews: Previews) -> NDArray[np.uint8]:
    """Return a thumbnail for each sample. Missing photos become grey tiles, and a message explains why."""
    shape = CAPTIONED_TILE_PIXELS, CAPTIONED_TILE_PIXELS, 3
    photos = [previews(sample, shape) for sample in samples]
    if any(photo is None for photo in photos):
        print(NO_PHOTOS_MESSAGE)
    grey = np.full(shape, MISSING_GREY, np.uint8)
    return np.array([grey if photo is None else photo for photo in photos], np.uint8).reshape(-1, *shape)


def _format_recall(row: np.ndarray, label: int) -> str:
    return f"{row[label] / row.sum():.1%}" if row.any() else "-"

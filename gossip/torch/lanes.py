"""Cuts the streams of Hugging Face's `datasets` and of WebDataset along their shards, without importing either.

A stream is cut only if its parts together hold the same samples, and are mixed about as well. That rules out steps
which count samples, such as `take`, `skip` and `repeat`.
"""

import copy
from collections.abc import Callable
from typing import Any, NamedTuple

# A shuffle buffer mixes the end of one shard with the next ones, so it gets at least so many.
BUFFERED_SHARDS_MIN = 4
_SOURCES = {"ExamplesIterable", "ArrowExamplesIterable"}
_STEPS = {"RebatchedArrow", "SelectColumns", "Mapped", "Filtered", "Formatted", "InterleavedShards", "BufferShuffled"}


class Shards(NamedTuple):
    """How a dataset can be cut.

    Attributes:
        total: The number of shards; 1 if it cannot be cut.
        mixed: How many of them one process should read together.
        cut: Returns the dataset of a lane, given that lane and the number of lanes.
    """

    total: int = 1
    mixed: int = 1
    cut: Callable[[int, int], Any] | None = None


def find_shards(dataset: Any) -> Shards | None:
    """Return the shards of a dataset that reads files in order, and None for one whose order is unknown or random."""
    if _is_from(dataset, "datasets") and hasattr(dataset, "_ex_iterable"):
        return _hugging_face_shards(dataset)
    if _is_from(dataset, "webdataset") and type(getattr(dataset, "pipeline", [0])[0]).__name__ == "SimpleShardList":
        return _web_shards(dataset)
    return None


def _is_from(value: Any, package: str) -> bool:
    return type(value).__module__.partition(".")[0] == package


def _hugging_face_shards(dataset: Any) -> Shards | None:
    source, mixed, can_cut = dataset._ex_iterable, 1, True
    while hasattr(source, "ex_iterable"):
        name = type(source).__name__.removesuffix("Iterable").removesuffix("Examples")
        can_cut &= name in _STEPS and not getattr(source, "with_indices", False)
        mixed = max(mixed, getattr(source, "max_input_shards", BUFFERED_SHARDS_MIN if name == "BufferShuffled" else 1))
        source = source.ex_iterable
    if dataset.info.builder_name == "generator":  # which may never end, or draw its samples at random
        return None
    is_positioned = getattr(dataset, "_distributed", None) or getattr(dataset, "_starting_state_dict", None)
    if not can_cut or is_positioned or type(source).__name__ not in _SOURCES or not hasattr(dataset, "shard"):
        return Shards()
    return Shards(dataset.num_shards, mixed, lambda lane, lanes: dataset.shard(lanes, lane, contiguous=True))


def _web_shards(dataset: Any) -> Shards:
    source, *stages = dataset.pipeline
    functions = [getattr(stage, "f", stage) for stage in stages]
    names = [getattr(function, "__name__", type(function).__name__) for function in functions]
    if dataset.repetitions != 1 or any("slice" in name for name in names):
        return Shards()
    opened_at = next((at for at, name in enumerate(names) if "tar" in name), 0)
    shuffles = [
        at
        for at, (name, stage) in enumerate(zip(names, stages, strict=True))
        if "shuffle" in name and all(getattr(stage, "args", ())[:1])  # `shardshuffle=False` adds one of size 0
    ]
    is_shuffled = bool(shuffles) or source.seed is not None
    urls = sorted(source.urls) if is_shuffled else source.urls  # machines may list them in different orders

    def cut(lane: int, lanes: int) -> Any:
        part, part_source = copy.copy(dataset), copy.copy(source)
        start, stop = (number * len(urls) // lanes for number in (lane, lane + 1))
        part_source.urls = urls[lane::lanes] if is_shuffled else urls[start:stop]
        part.pipeline = [part_source, *stages]
        return part

    return Shards(len(urls), BUFFERED_SHARDS_MIN if shuffles and shuffles[-1] > opened_at else 1, cut)

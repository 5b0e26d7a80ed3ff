"""Opens the data set of a live node, which is either loaded before training or arrives in chunks during it.

If `recipe.is_own` is set, each member trains on its own local data instead. `Own` describes such data, and `in_form`
converts them to the shape and classes of the swarm's recipe.
"""

import math
import os
import random
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.live.chunk_workers import ChunkWorkers
from gossip.builtin.live.member_files import MemberFiles
from gossip.builtin.live.shared_data import fetch_shared_samples
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.members_data import Own, count_samples_by_class, in_form, serialise_shared_samples
from gossip.builtin.spec.own_data import Prepared
from gossip.builtin.spec.private_data import Guarantee, read_guarantee
from gossip.data.arriving import ArrivingData, ChunkSampler
from gossip.data.chunk_files import ChunkFiles
from gossip.data.chunks import (
    MANIFEST,
    PARTS,
    Manifest,
    are_values_in_range,
    chunk_files,
    decode_chunk_samples,
    parse_manifest,
)
from gossip.data.recipes import Recipe, RecipeFile
from gossip.data.sources.account import load_file_summary
from gossip.data.sources.features import is_category_feature, source_title
from gossip.data.sources.picture_files import is_picture
from gossip.data.store import (
    SET_CACHE_COMMAND,
    Dataset,
    find_local_file,
    find_or_download,
    load_dataset,
    recipe_cache_folder,
)
from gossip.errors import DataError, cause
from gossip.platforms.limits import available_memory
from gossip.swarm.net.transport import ZmqTransport
from gossip.swarm.protocol.chunks.transfer import NO_CHUNKS, ChunkSettings
from gossip.swarm.protocol.interface import events as ev
from gossip.swarm.protocol.interface.messages import SHARED_BYTES_MAX
from gossip.util.atomic_files import write_atomically
from gossip.util.units import format_bytes, parse_byte_size, parse_percentage

SUGGESTED_SHARE = 0.01  # the suggested value of --share; analysis/bench/common_sample.py measures its benefit
FILES_CHECKED_MAX = 1_000  # how many files are checked to see whether a folder holds pictures
MEMORY_DIVISOR = 4  # by default, a node's data set may use 1/MEMORY_DIVISOR of the free memory


class InMemoryData:
    """A data set that is all in memory."""

    chunks = NO_CHUNKS
    shared: tuple[bytes, ...] = ()  # serialised samples that this member sends to all peers

    def __init__(self, experiment: Experiment, dataset: Dataset) -> None:
        self.dataset = dataset
        self._experiment = experiment

    def samples(self, shard: int, order_seed: int) -> NDArray[np.int64]:
        """Return the indices of the training samples in a shard."""
        return self._experiment.indices_of(shard, self.dataset.train_labels)

    def workers(self, deliver: Callable[[ev.Input], None]) -> None:
        """Return None, since data in memory need no background workers."""


class ChunkedData:
    """A data set whose chunks are downloaded while the node trains."""

    shared: tuple[bytes, ...] = ()

    def __init__(self, experiment: Experiment, manifest: Manifest, files: ChunkFiles) -> None:
        node = experiment.node
        is_training_chunk = [chunk.part == "train" for chunk in manifest.chunks]
        memory = parse_byte_size(node.data_memory) if node.data_memory else available_memory() / MEMORY_DIVISOR
        self.dataset = ArrivingData(manifest, experiment.recipe.mean, memory)
        self._files = files
        self._batch_max = experiment.train.batch_max
        local_chunks = files.available_chunks()
        for chunk_index in (chunk_index for chunk_index in local_chunks if not is_training_chunk[chunk_index]):
            if (content := files.read(chunk_index)) is not None:
                self.dataset.add_test_chunk(chunk_index, content)
        local_chunks = files.available_chunks()  # reading has dropped any damaged chunks
        self._local_training_chunks = [chunk_index for chunk_index in local_chunks if is_training_chunk[chunk_index]]
        self.chunks = ChunkSettings(
            sizes=tuple(chunk.bytes for chunk in manifest.chunks),
            train_chunk_count=sum(is_training_chunk),
            are_divided=experiment.data.shards > 1,
            has_urls=files.have_urls,
            held=local_chunks,
            partial_bytes=files.partial_downloads(),
            disk_bytes=parse_byte_size(node.data_disk) if node.data_disk else math.inf,
        )

    def samples(self, shard: int, order_seed: int) -> ChunkSampler:
        """Create the sampler that draws training batches from the available chunks."""
        self._sampler = ChunkSampler(
            self.dataset, self._local_training_chunks, self._files.read, self._batch_max, order_seed
        )
        return self._sampler

    def workers(self, deliver: Callable[[ev.Input], None]) -> ChunkWorkers:
        """Create the background workers that read and write chunks."""
        return ChunkWorkers(self._files, self.dataset, self._sampler, deliver)


class OwnData(InMemoryData):
    """A member's own data. They stay on this machine, except for the fraction `share` that is sent to all peers."""

    def __init__(self, experiment: Experiment, prepared: Prepared, share: float) -> None:
        super().__init__(experiment, load_dataset(experiment.recipe, str(prepared.folder)))
        # The node trains on `prepared`, and `real` is the user's actual data. They differ only in PrivateData.
        self.prepared = self.real = prepared
        content, self._shared_count = serialise_shared_samples(self.dataset, share)
        self.shared = (content,) if content else ()

    def summary_lines(self, *, is_founder: bool) -> list[str]:
        """Describe to the user what the node trains on, and what the other members receive."""
        counts = ", ".join(f"{name} ({count:,})" for name, count in count_samples_by_class(self.real).items())
        lines = [
            *load_file_summary(self.real.folder).lines(self.real.warning_lines),
            f"yours: {counts}; {self.real.recipe.test_samples:,} of them only test the model",
        ]
        if is_founder and (categories := _public_categories(self._experiment.recipe)):
            lines.append(f"members see the names of your columns, and these category values: {categories}")
        return lines + self._describe_sharing(is_founder=is_founder)

    def _describe_sharing(self, *, is_founder: bool) -> list[str]:
        prefix = "the features of " if self._experiment.recipe.backbone else ""
        if self.shared:
            remark = "features can reveal what a photo shows" if prefix else "the others stay here"
            return [
                f"{prefix}{self._shared_count:,} of your samples go to all members "
                f"({format_bytes(len(*self.shared))}); "
                f"{remark}"
            ]
        lines = ["your samples stay on this machine"]
        if is_founder:
            example_payload, count = serialise_shared_samples(self.dataset, SUGGESTED_SHARE)
            lines.append(
                "if members will have different classes, the model gets much better when each shares a few samples: "
                f"--share {SUGGESTED_SHARE:.0%} would send {prefix}{count:,} of your samples to all members, "
                f"{format_bytes(len(example_payload))}"
            )
        return lines


class PrivateData(OwnData):
    """Differentially private synthetic samples, which replace a member's real data in training.

    For photos, the samples encode the noised sum of each class's feature vectors, and are sent to all members.
    """

    def __init__(self, experiment: Experiment, prepared: Prepared, guarantee: Guarantee) -> None:
        super().__init__(experiment, prepared, 0.0)
        self.dataset = replace(self.dataset, is_given=True)
        self.guarantee = guarantee
        self.real = guarantee.prepared
        if experiment.recipe.backbone:
            share = min(1.0, SHARED_BYTES_MAX / 2 / self.dataset.train_images.nbytes)
            self.shared = (serialise_shared_samples(self.dataset, share)[0],)

    def _describe_sharing(self, *, is_founder: bool) -> list[str]:
        return self.guarantee.lines()


class PeerSharedData(InMemoryData):
    """The samples that peers share, for a member without data. A fifth is held out to test the peers' updates."""

    def __init__(self, experiment: Experiment, payloads: tuple[bytes, ...]) -> None:
        recipe = experiment.recipe
        parts = [decode_chunk_samples(payload, recipe.shape, recipe.dtype) for payload in payloads]
        images, labels = (np.concatenate(arrays) for arrays in zip(*parts, strict=True))
        is_test = np.arange(len(labels)) % 5 == 1
        if len(labels) < 2 or labels.max() >= len(recipe.classes) or not are_values_in_range(images):
            raise DataError(f"{recipe.name}: what the members share is too little to train on; bring data of your own")
        splits = images[~is_test], labels[~is_test], images[is_test], labels[is_test]
        super().__init__(experiment, Dataset(*splits, recipe.mean, is_own=True, is_given=True))
        self.shared = payloads

    def summary_lines(self, *, is_founder: bool) -> list[str]:
        """Describe to the user what the node trains on."""
        count = len(self.dataset.train_labels) + len(self.dataset.test_labels)
        return [f"without data of your own: this node trains on {count:,} samples that other members share"]


def _public_categories(recipe: Recipe) -> str:
    """List, by column, the category values that all members can see in the recipe."""
    names = [name for name, _, _ in recipe.columns or ()]
    values_by_title: dict[str, list[str]] = {}
    for name in names:
        if is_category_feature(name, names):
            values_by_title.setdefault(source_title(name, names), []).append(name.partition(" = ")[2])
    return "; ".join(f"{title}: {', '.join(values)}" for title, values in values_by_title.items())


def open_data(
    experiment: Experiment,
    transport: ZmqTransport,
    seeds: Sequence[tuple[str, bytes]],
    own: Own | None = None,
    share: str = "",
) -> InMemoryData | ChunkedData:
    """Open the experiment's data set, and download as much of it as the node needs to start.

    Args:
        experiment: The swarm's experiment.
        transport: Used to download from members.
        seeds: The (address, key) of members that may have data that this machine lacks.
        own: This member's own data, if any.
        share: The part of its own data that is sent to all members, such as "1%", or "" for none.

    Raises:
        DataError: If the data are missing, do not fit the swarm, or cannot be written.
        NetworkError: If a download from the members fails.
    """
    recipe = experiment.recipe
    data_dir = experiment.node.data_dir
    if recipe.is_own:
        own = own or (Own(data=Path(data_dir)) if data_dir else None)
        if own is None:
            payloads = fetch_shared_samples(transport, experiment.hash, seeds) if seeds else ()
            if payloads:
                return PeerSharedData(experiment, payloads)
            raise DataError(
                "each member of this swarm trains on data of its own, and none shares any; add yours: gossip node "
                "--join TICKET FOLDER"
            )
        prepared = in_form(own, recipe)
        if guarantee := read_guarantee(recipe, prepared.folder):
            return PrivateData(experiment, prepared, guarantee)
        return OwnData(experiment, prepared, parse_percentage(share) if share else 0.0)
    if own is not None:
        raise DataError(
            f"{own.name}: not used, since this swarm trains on data that all members share, {recipe.name}; to train on "
            "that data set, leave out your data; to start a swarm whose members bring their own data, run: "
            "gossip node FOLDER"
        )
    _warn_of_unused_pictures(recipe, data_dir)
    if not recipe.is_chunked:
        return InMemoryData(experiment, load_dataset(recipe, data_dir))
    try:
        with MemberFiles(transport, experiment.hash, seeds) as member_files:
            content, manifest_folder = _load_manifest(recipe, data_dir, member_files if seeds else None)
            manifest = parse_manifest(content, manifest_folder / MANIFEST)
            files = ChunkFiles(recipe, manifest, content, [recipe_cache_folder(recipe), manifest_folder])
            fetch = _fetch_first_chunks if experiment.trains_while_data_arrives else _fetch_all_chunks
            fetch(files, recipe, manifest, member_files if seeds else None)
    except OSError as error:
        raise DataError(
            f"{recipe_cache_folder(recipe)}: the data cannot be written there ({cause(error)}); "
            f"make room, or name another folder: {SET_CACHE_COMMAND}"
        ) from error
    if experiment.trains_while_data_arrives:
        return ChunkedData(experiment, manifest, files)
    return InMemoryData(experiment, load_dataset(recipe, data_dir))


def _warn_of_unused_pictures(recipe: Recipe, data_dir: str) -> None:
    """Warn if `data_dir` holds pictures that are not the swarm's data, since the user may expect to train on them."""
    folder = Path(data_dir).expanduser()
    if not data_dir or not folder.is_dir():
        return
    if recipe.files and all(_folder_contains_file(folder, recipe, file) for file in recipe.files):
        return
    entries = (name for _, _, files in os.walk(folder) for name in files)
    if any(map(is_picture, islice(entries, FILES_CHECKED_MAX))):
        print(
            f"{data_dir}: these pictures are not used: all members train on the data with which the swarm began, "
            f"{recipe.name}",
            file=sys.stderr,
            flush=True,
        )


def _folder_contains_file(folder: Path, recipe: Recipe, file: RecipeFile) -> bool:
    location = find_local_file(recipe, file, str(folder))
    return location is not None and location[1].is_relative_to(folder)


def _load_manifest(recipe: Recipe, data_dir: str, member_files: MemberFiles | None) -> tuple[bytes, Path]:
    """Return the manifest's content and folder. It comes from this machine, the web or a member."""
    (file,) = recipe.files
    if member_files is None or file.urls or find_local_file(recipe, file, data_dir):
        content, path = find_or_download(recipe, file, data_dir)
        return content, path.parent
    content = member_files.manifest(file)
    write_atomically(recipe_cache_folder(recipe) / file.name, content, durable=False)
    return content, recipe_cache_folder(recipe)


def _fetch_first_chunks(
    files: ChunkFiles, recipe: Recipe, manifest: Manifest, member_files: MemberFiles | None
) -> None:
    """Download one training chunk and one test chunk, unless present. Raises DataError or NetworkError."""
    files_by_index = dict(enumerate(chunk_files(recipe, manifest)))
    for part in PARTS:
        candidates = {
            chunk_index: file
            for chunk_index, file in files_by_index.items()
            if manifest.chunks[chunk_index].part == part
        }
        if any(
            files.read(chunk_index) is not None for chunk_index in files.available_chunks() if chunk_index in candidates
        ):
            continue
        if member_files is not None and not files.have_urls:
            chunk_index, content = member_files.download_any_chunk(candidates)
            files.receive(chunk_index, 0, content)
        elif files.have_urls:
            files.download(random.choice(list(candidates)))
        else:
            raise DataError(
                f"{recipe.name}: its manifest is here, but none of its chunks, and its recipe names no url; set "
                "--data-dir to the folder that `gossip data prepare` has written"
            )


def _fetch_all_chunks(files: ChunkFiles, recipe: Recipe, manifest: Manifest, member_files: MemberFiles | None) -> None:
    """Download all missing chunks from members. Chunks that have a URL are left to `load_dataset`."""
    files_by_index = dict(enumerate(chunk_files(recipe, manifest)))
    while member_files is not None and not files.have_urls:
        missing = {
            chunk_index: file
            for chunk_index, file in files_by_index.items()
            if chunk_index not in files.available_chunks()
        }
        if not missing:
            return
        chunk_index, content = member_files.download_any_chunk(missing)
        files.receive(chunk_index, 0, content)

"""Builds the batch for each training step."""

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from gossip.builtin.kernels.augment import augment
from gossip.builtin.training.class_weights import limit_weights_by_swarm, weighted_resample, weights_for
from gossip.data.arriving import ArrivingData, ChunkSampler
from gossip.data.augmentation import Augmentation
from gossip.data.chunks import Inputs
from gossip.data.sampler import Sampler, shuffled
from gossip.data.store import Dataset


class Batches:
    """Builds the batch of each step in one buffer, which every step overwrites.

    Images are augmented while they are copied there. With the cifar preset that takes 1 % of a step (0.1 ms for 32
    samples).
    """

    def __init__(
        self,
        dataset: Dataset | ArrivingData,
        samples: NDArray[np.int64] | ChunkSampler,
        batch_max: int,
        order_seed: int,
        augmentation: Augmentation,
        class_weights: str = "none",
        draw_factors: NDArray[np.float64] | None = None,
    ) -> None:
        """Allocate the batch buffer, and set up the sampler.

        Args:
            dataset: The data set.
            samples: The indices of the training samples, int64[m], or a sampler.
            batch_max: The largest batch size.
            order_seed: Seeds the order of the samples and their augmentation.
            augmentation: How to augment images.
            class_weights: The value of `train.class_weights`.
            draw_factors: float64[classes], which multiply the class weights. A change takes effect from the next epoch.
        """
        self.draw_factors = draw_factors
        self._dataset = dataset
        self.weights = weights_for(class_weights, dataset)  # float64[classes]; None if classes are not weighted
        # Only weights from this node's private data are later adjusted to the class counts of all nodes.
        # `is_given` marks samples that are synthetic or were shared by peers.
        self._own_weights = self.weights if dataset.is_own and not dataset.is_given else None
        self._largest_class = int(np.bincount(dataset.train_labels).argmax()) if self._own_weights is not None else 0
        if isinstance(samples, ChunkSampler):
            samples.set_sample_order(self._epoch_order)
        self.sampler = (
            samples if isinstance(samples, ChunkSampler) else Sampler(samples, batch_max, order_seed, self._epoch_order)
        )
        self._augmentation = augmentation
        self._seed = np.uint64(order_seed)
        channels = dataset.train_images.shape[-1]
        mean = np.array(dataset.mean or [0.0] * channels)
        dtype = dataset.train_images.dtype
        self._padding_pixel = (np.rint(255 * mean) if dtype == np.uint8 else mean).astype(dtype).view(np.uint8)
        self._images = np.empty((batch_max, *dataset.train_images.shape[1:]), dtype)
        self._labels = np.empty(batch_max, np.uint16)

    def _epoch_order(self, rows: NDArray[np.int64], random: np.random.RandomState) -> NDArray[np.int64]:
        weights = self.weights
        if (factors := self.draw_factors) is not None:
            weights = (
                factors if weights is None else factors * np.append(weights, np.ones(len(factors)))[: len(factors)]
            )
        return (
            shuffled(rows, random)
            if weights is None
            else weighted_resample(rows, self._dataset.train_labels, weights, random)
        )

    def on_swarm_classes(self, samples: Mapping[int, int]) -> None:
        """Adjust the class weights, given the number of held-out samples in each class over all nodes.

        It takes effect from the next epoch.
        """
        if self._own_weights is not None:
            self.weights = limit_weights_by_swarm(self._own_weights, samples, self._largest_class)

    def resample_by_weight(self, rows: NDArray[np.int64]) -> NDArray[np.int64]:
        """Resample these row indices, int64[m], by the class weights."""
        if self.weights is None:
            return rows
        return weighted_resample(rows, self._dataset.train_labels, self.weights, np.random.RandomState(0))

    def take(self, dataset: Dataset, new_samples: int) -> None:
        """Switch to a data set that has grown by `new_samples` at its end. They are used from the next epoch."""
        self._dataset = dataset
        assert isinstance(self.sampler, Sampler)
        self.sampler.extend(np.arange(len(dataset.train_labels) - new_samples, len(dataset.train_labels)))

    def next(self, batch: int, step: int) -> tuple[Inputs, NDArray[np.uint16]]:
        """Return (images, labels) of the next `batch` samples. They are valid until the next call.

        `step`, the number of steps made so far, seeds the random augmentation.
        """
        return self._build(self.sampler.next_batch(batch), step)

    def extra(self, batch: int, rng: np.random.Generator) -> tuple[Inputs, NDArray[np.uint16]]:
        """Like `next`, but return random samples, and leave the sequence of the steps' batches as it is."""
        return self._build(self.sampler.random_batch(batch, rng), int(rng.integers(2**62)))

    def _build(self, indices: NDArray[np.int64], step: int) -> tuple[Inputs, NDArray[np.uint16]]:
        batch = len(indices)
        images = self._images[:batch]
        labels = self._labels[:batch]
        source = self._dataset.train_images
        # The indices are in range, so mode "clip" changes none of them. It avoids the temporary copy of mode "raise".
        self._dataset.train_labels.take(indices, 0, labels, "clip")
        if self._augmentation.is_disabled:
            source.take(indices, 0, images, "clip")
        else:
            augmentation = self._augmentation
            # A float32 feature is treated as a pixel of four one-byte channels.
            source = source.view(np.uint8)
            destination = images.view(np.uint8)
            augment(
                source,
                indices,
                augmentation.has_random_flip,
                augmentation.margin,
                self._padding_pixel,
                self._seed,
                np.uint64(step),
                destination,
            )
        return images, labels

    def last(self, batch: int) -> tuple[Inputs, NDArray[np.uint16]]:
        """Return the most recent batch again. `batch` must be its size."""
        return self._images[:batch], self._labels[:batch]

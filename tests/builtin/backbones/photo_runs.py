"""Creates the folder of a finished photo classification run, without training.

The model is a linear classifier on the features of the tiny test backbone (tiny_backbone.py).
"""

from pathlib import Path

import numpy as np
from tiny_backbone import COLOURS, TINY, write_photos

from gossip.builtin.backbones.extractor import Extractor
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.runs.model_file import save_model
from gossip.builtin.spec import Experiment
from gossip.builtin.spec.own_data import experiment_for
from gossip.builtin.training.building import build_experiment_model
from gossip.node.folder import RunFolder


def make_photo_run(folder: Path, experiment: Experiment | None = None) -> RunFolder:
    """Create `folder/run`, whose model classifies red and blue photos correctly, but never predicts green.

    Without `experiment` (the run's settings), sample photos are written to `folder/photos` and used as the dataset.
    """
    changes = {"model.layers": ["dense classes"]}
    spec = experiment or experiment_for(write_photos(folder / "photos"), nodes=1, changes=changes, backbone="tiny")
    solid_images = [np.full(TINY.shape, COLOURS[name], np.uint8) for name in spec.recipe.classes]
    # Each class's weights are the scaled features of an image of its colour, so that similar photos score highest.
    class_weights = Extractor(TINY).batch_features(solid_images).reshape(len(solid_images), -1) * spec.recipe.std[0] * 3
    biases = [-100 if name == "green" else 0 for name in spec.recipe.classes]
    run = create_folder(spec, folder / "run")
    save_model(
        run, build_experiment_model(spec), np.concatenate([class_weights.ravel(), biases], dtype=np.float32), spec
    )
    return run

"""A fixture that provides the real pretrained weights of an image backbone.

Import it as `from real_weights import real_weights as real_weights`.
"""

import os
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from gossip.builtin.backbones import weights
from gossip.builtin.backbones.catalog import BACKBONES, Backbone


@pytest.fixture
def real_weights(
    monkeypatch: pytest.MonkeyPatch, pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Callable[[str], Backbone]:
    """Return a function that takes a backbone's name, and makes its weights available to this process and its children.

    The weights are downloaded once for all tests, into $GOSSIP_CACHE or pytest's cache; the test is skipped if the hub
    cannot be reached. The test gets an otherwise empty GOSSIP_CACHE, so it never reads the features of an earlier run.
    A child process with another GOSSIP_CACHE finds the weights through HF_HUB_CACHE.
    """
    shared_cache = os.environ.get("GOSSIP_CACHE") or str(pytestconfig.rootpath / ".pytest_cache" / "weights")
    test_folder = tmp_path_factory.mktemp("real-weights")
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)  # the variable is read once, on import
    monkeypatch.setenv("GOSSIP_CACHE", str(test_folder / "cache"))
    monkeypatch.setenv("HF_HUB_CACHE", str(test_folder / "hub"))

    def provide(name: str) -> Backbone:
        backbone = BACKBONES[name]
        with monkeypatch.context() as patch:
            patch.setenv("GOSSIP_CACHE", shared_cache)
            try:
                path = weights.fetch(backbone).resolve()
            except weights.WeightsError as error:
                if not re.search("cannot be reached|certificate|HTTP [45]", str(error)):
                    raise
                pytest.skip(str(error))
        blobs = test_folder / "hub" / f"models--{backbone.repository.replace('/', '--')}" / "blobs"
        _link(blobs / backbone.sha256, path)
        _link(weights.cache_file(backbone), path)
        return backbone

    return provide


def _link(link: Path, target: Path) -> None:
    if not link.exists():
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(target)

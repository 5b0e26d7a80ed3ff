"""Halves the CPU time of a test's short program that imports a training library. Put this folder on PYTHONPATH.

Those libraries import many optional packages, which are installed only for other tests. Here such a package looks as if
it were not installed, unless $TEST_USES names it. The garbage collector is also kept from scanning the libraries'
objects, which takes a second during their import and two more at exit.
"""

import atexit
import gc
import os
import sys
from importlib import metadata

OPTIONAL = {"boto3", "gcsfs", "jax", "matplotlib", "peft", "scipy", "sklearn", "transformers", "triton"}
HIDDEN = OPTIONAL - set(os.environ.get("TEST_USES", "").split())
find_distribution = metadata.Distribution.from_name


def find_unless_hidden(name: str) -> metadata.Distribution:
    """torchmetrics imports a package whenever it finds the package's distribution."""
    if name in HIDDEN:
        raise metadata.PackageNotFoundError(name)
    return find_distribution(name)


metadata.Distribution.from_name = staticmethod(find_unless_hidden)
sys.modules.update(dict.fromkeys(HIDDEN))
gc.set_threshold(2_000_000)
atexit.register(gc.freeze)  # the first handler runs last, after gossip's

"""Importing this lets a script of this folder import the modules of the folder above, and the tests' network labs."""

import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
sys.path += [str(CHECKOUT / folder) for folder in ("analysis", "tests/system", "tests/homes")]

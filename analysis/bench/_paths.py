"""Adds analysis/ to `sys.path`, so that the scripts in this folder can import the `harness` package."""

import sys
from pathlib import Path

sys.path.insert(1, str(Path(__file__).resolve().parents[1]))

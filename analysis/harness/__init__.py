"""The library behind the scripts in analysis/ and analysis/bench/. analysis/README.md describes its layout."""

from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]  # the root of the repository
ANALYSIS = CHECKOUT / "analysis"

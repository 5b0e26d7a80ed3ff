"""How far the run is, and what its owner changes."""

"""Applications on top of the core: board, queue, sweeps, directory and volunteering. Only commands import them."""

"""Numba kernels that operate on plain arrays. The tests compare each kernel with a NumPy reference."""

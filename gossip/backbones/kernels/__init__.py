"""Numba kernels of the backbones, for one picture on one core. They call no BLAS, so its threads do not matter.

Values are float32[tokens or pixels, channels], and a vector (kernels/lanes.py) holds 16 channels. Channels are padded
with zeros to a multiple of 16. All arrays are C-contiguous, and nothing is checked.

They are not in gossip/kernels/, so that a run without a backbone never compiles them.
"""

"""Takes nested parameters apart into named leaves, and puts them together again.

Dicts, lists and tuples are handled here, so that NumPy needs no JAX, and dicts keep their order. Anything else is left
to JAX, if the program has imported it. A leaf's name is the same either way, such as "dense/kernel".
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from numbers import Number
from typing import Any

import numpy as np

from gossip.errors import SpecError

Rebuild = Callable[[Iterator[Any]], Any]  # takes the leaves in order

ROOT_NAME = "params"  # of a single array


def flatten(tree: Any) -> tuple[list[str], list[Any], Rebuild]:
    """Return the names and values of a tree's leaves, and a function that builds such a tree from other values."""
    names: list[str] = []
    leaves: list[Any] = []
    rebuild = _visit(tree, "", names, leaves)
    return [name[1:] or ROOT_NAME for name in names], leaves, rebuild


def _visit(node: Any, path: str, names: list[str], leaves: list[Any]) -> Rebuild:
    kind = type(node)
    if isinstance(node, dict) and kind.__module__ in ("builtins", "collections"):
        empty = node.copy()
        empty.update(dict.fromkeys(node))
        parts = {key: _visit(node[key], f"{path}/{key}", names, leaves) for key in sorted(node, key=str)}
        return lambda values: empty | {key: part(values) for key, part in parts.items()}
    if kind in (list, tuple) or (isinstance(node, tuple) and hasattr(node, "_fields")):
        keys = getattr(node, "_fields", range(len(node)))
        items = [_visit(item, f"{path}/{key}", names, leaves) for key, item in zip(keys, node, strict=True)]
        return lambda values: getattr(kind, "_make", kind)([item(values) for item in items])
    if (jax := sys.modules.get("jax")) is None or isinstance(node, np.ndarray | jax.Array):
        names.append(path)
        leaves.append(node)
        return next
    found, structure = jax.tree_util.tree_flatten_with_path(node)
    names += [path + "".join(f"/{_key_name(key)}" for key in keys) for keys, _ in found]
    leaves += [leaf for _, leaf in found]
    return lambda values: structure.unflatten([next(values) for _ in range(structure.num_leaves)])


def _key_name(key: Any) -> object:
    return next((getattr(key, field) for field in ("key", "name", "idx") if hasattr(key, field)), key)


def is_jax_array(leaf: Any) -> bool:
    return (jax := sys.modules.get("jax")) is not None and isinstance(leaf, jax.Array)


def is_exchanged(name: str, leaf: Any) -> bool:
    """Return whether a leaf holds floating-point numbers. Integers, random keys, texts and functions stay local.

    Raises:
        SpecError: If the leaf is of a kind that gossip can neither exchange nor safely leave out.
    """
    if isinstance(leaf, np.ndarray | np.generic | complex) or is_jax_array(leaf):
        dtype = str(getattr(leaf, "dtype", "complex"))
        if dtype.startswith(("complex", "float8", "float4", "object")):
            raise SpecError(f"{name} has dtype {dtype}: expected floating-point numbers of 16 bits or more")
        return "float" in dtype
    if type(leaf).__module__.startswith("torch") or hasattr(leaf, "state_dict"):
        raise SpecError(f"{name} is PyTorch's {type(leaf).__name__}: expected NumPy or JAX arrays; use gossip.torch")
    is_function = callable(leaf) and hasattr(leaf, "__name__")
    if not (leaf is None or is_function or isinstance(leaf, Number | str | bytes)):
        raise SpecError(
            f"{name} is a {type(leaf).__name__}: expected an array, or dicts, lists and tuples of arrays; "
            "with JAX, any registered pytree"
        )
    return isinstance(leaf, float)

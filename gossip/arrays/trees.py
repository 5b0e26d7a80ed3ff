"""Takes nested parameters apart into named leaves, and puts them together again.

Dicts, lists and tuples are handled here, so that NumPy needs no JAX, and dicts keep their order. Anything else is left
to JAX, if the program has imported it. A leaf's name is the same either way, such as "dense/kernel".
"""

import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial, reduce
from numbers import Number
from typing import Any, NamedTuple

import numpy as np

from gossip.errors import SpecError

Rebuild = Callable[[Iterator[Any]], Any]  # takes the leaves in order

ROOT_NAME = "params"  # of a single array
# What to do with the arrays of other libraries, by their packages.
FOREIGN_ADVICE = {
    "torch": ("PyTorch", "use gossip.torch"),
    "keras": ("Keras", "use gossip.keras"),
    "tensorflow": ("TensorFlow", "use gossip.keras, or convert it with .numpy()"),
    "mlx": ("MLX", "convert the parameters with np.array() for join and step, and their results with mx.array()"),
    "cupy": ("CuPy", "convert the parameters with .get() for join and step, and their results with cupy.asarray()"),
}


class Ancestor(NamedTuple):
    """A container on the way from a tree's root to a leaf."""

    path: str
    node: Any
    key: str  # of the child that leads to the leaf
    keys: Collection[str]  # of all children


class Flat(NamedTuple):
    """A tree's leaves.

    Attributes:
        rebuild: Builds such a tree from other values.
        update: Does the same, but keeps the tree's Flax NNX objects, and puts the values into them. Training steps
            change these objects in place, and may be bound to them.
    """

    names: list[str]
    leaves: list[Any]
    rebuild: Rebuild
    update: Rebuild


def flatten(tree: Any) -> Flat:
    names: list[str] = []
    leaves: list[Any] = []
    rebuild = _visit(tree, "", names, leaves)
    return Flat(
        [name[1:] or ROOT_NAME for name in names],
        leaves,
        lambda values: rebuild(values, False),
        lambda values: rebuild(values, True),
    )


def _visit(node: Any, path: str, names: list[str], leaves: list[Any]) -> Callable[[Iterator[Any], bool], Any]:
    """Collect the leaves. The result takes other values, and whether to update NNX objects in place."""
    kind = type(node)
    if _is_dict(node):
        empty = node.copy()
        empty.update(dict.fromkeys(node))
        parts = {key: _visit(node[key], f"{path}/{key}", names, leaves) for key in sorted(node, key=str)}
        return lambda values, in_place: empty | {key: part(values, in_place) for key, part in parts.items()}
    if _is_sequence(node):
        keys = getattr(node, "_fields", range(len(node)))
        items = [_visit(item, f"{path}/{key}", names, leaves) for key, item in zip(keys, node, strict=True)]
        return lambda values, in_place: getattr(kind, "_make", kind)([item(values, in_place) for item in items])
    if (jax := sys.modules.get("jax")) is None or isinstance(node, np.ndarray | jax.Array):
        names.append(path)
        leaves.append(node)
        return lambda values, in_place: next(values)
    found, structure = jax.tree_util.tree_flatten_with_path(node)
    names += [path + "".join(f"/{_key_name(key)}" for key in keys) for keys, _ in found]
    leaves += (held := [leaf for _, leaf in found])

    def rebuild(values: Iterator[Any], in_place: bool) -> Any:
        new = [next(values) for _ in found]
        if not (in_place and _is_nnx_object(node)):
            return structure.unflatten(new)
        for number, (keys, _) in enumerate(found):
            if new[number] is not held[number]:
                _assign(node, keys, new[number])
        held[:] = new
        return node

    return rebuild


def _is_dict(node: Any) -> bool:
    return isinstance(node, dict) and type(node).__module__ in ("builtins", "collections")


def _is_sequence(node: Any) -> bool:
    return type(node) in (list, tuple) or (isinstance(node, tuple) and hasattr(node, "_fields"))


def _is_nnx_object(node: Any) -> bool:
    return (nnx := sys.modules.get("flax.nnx")) is not None and isinstance(node, getattr(nnx, "Pytree", ()))


def _assign(root: Any, keys: Sequence[Any], value: Any) -> None:
    """Set the leaf at a JAX key path."""

    def child(node: Any, key: Any) -> Any:
        name = _key_name(key)
        return getattr(node, name) if hasattr(key, "name") and isinstance(name, str) else node[name]

    parent = reduce(child, keys[:-1], root)
    if hasattr(parent, "set_raw_value"):
        parent.set_raw_value(value)
    elif hasattr(keys[-1], "name"):
        setattr(parent, str(keys[-1].name), value)
    else:
        parent[_key_name(keys[-1])] = value


def ancestry(node: Any, above: tuple[Ancestor, ...] = (), path: str = "") -> dict[str, tuple[Ancestor, ...]]:
    """Return the containers above each leaf, from the root down, by the leaf's name. This is slower than `flatten`."""
    if _is_dict(node):
        children = {str(key): child for key, child in node.items()}
    elif _is_sequence(node):
        children = dict(zip(map(str, getattr(node, "_fields", range(len(node)))), node, strict=True))
    elif (jax := sys.modules.get("jax")) is None or jax.tree_util.all_leaves([node]):
        return {path[1:] or ROOT_NAME: above}
    else:
        found, _ = jax.tree_util.tree_flatten_with_path(node, is_leaf=lambda child: child is not node)
        children = {str(_key_name(keys[0])): child for keys, child in found}
    result: dict[str, tuple[Ancestor, ...]] = {}
    for key, child in children.items():
        result |= ancestry(child, (*above, Ancestor(path, node, key, children.keys())), f"{path}/{key}")
    return result


def is_from(node: Any, modules: str | tuple[str, ...]) -> bool:
    """Return whether an object's class, or one of its bases, is defined in one of these modules or below them."""
    return any(cls.__module__.startswith(modules) for cls in type(node).__mro__)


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
        if not getattr(leaf, "is_fully_addressable", True):
            raise SpecError(
                f"{name} spans several processes, which gossip does not support; leave out jax.distributed, and let "
                "each process join as a member of its own"
            )
        return "float" in dtype
    package = "torch" if hasattr(leaf, "state_dict") else type(leaf).__module__.partition(".")[0]
    if package in FOREIGN_ADVICE:
        library, advice = FOREIGN_ADVICE[package]
        raise SpecError(f"{name} is {library}'s {type(leaf).__name__}: expected NumPy or JAX arrays; {advice}")
    is_function = callable(leaf) and (hasattr(leaf, "__name__") or isinstance(leaf, partial))
    if not (leaf is None or is_function or isinstance(leaf, Number | str | bytes)):
        raise SpecError(
            f"{name} is a {type(leaf).__name__}: expected an array, or dicts, lists and tuples of arrays; "
            "with JAX, any registered pytree"
        )
    return isinstance(leaf, float)

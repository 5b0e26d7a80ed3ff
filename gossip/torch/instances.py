"""Finds objects that a program has made but not passed to gossip, such as its schedulers."""

import gc
from collections.abc import Collection, Container
from typing import Any


def subclasses(cls: type) -> list[type]:
    """Return a class and all that derive from it."""
    classes = {id(cls): cls}  # a metaclass may warn on comparison, or make its classes unhashable
    pending = [cls]
    while pending:
        children: list[type] = type.__subclasses__(pending.pop())
        new = [child for child in children if id(child) not in classes]
        classes |= {id(child): child for child in new}
        pending += new
    return list(classes.values())


def instances(*bases: type) -> list[Any]:
    """Return the living instances of these Python classes. This reads the whole heap, so call it rarely."""
    return direct_instances({cls for base in bases for cls in subclasses(base)})


def direct_instances(classes: Collection[type]) -> list[Any]:
    """Like `instances`, but without subclasses. It takes longer with each class."""
    return [found for found in gc.get_referrers(*classes) if type(found) in classes] if classes else []


def classes_named(names: Container[str]) -> list[type]:
    """Return the loaded classes with these names, whichever package or copied file defines them."""
    return [cls for cls in subclasses(object) if cls.__name__ in names]

"""Infers which folder level holds the class labels of pictures, and explains the choice.

Starting from the outermost level, it skips split folders (`parts.py`) and folders named after a date, a device or a
single object. If two levels could be the classes, it asks for --label.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

from gossip.data.class_names import in_one_spelling, same_class
from gossip.data.sources.account import some
from gossip.data.sources.parts import (
    MONTH_OR_DAY,
    are_repeated,
    doubtful_among,
    in_both_splits,
    is_anonymous,
    is_bin,
    part_of,
    roles,
    split_named,
    unsorted_among,
)
from gossip.data.sources.source import Item, Oddities
from gossip.errors import DataError

LEVELS = re.compile(r"folder:(-?[1-9]\d?(?:\+-?[1-9]\d?)*)")  # a value of --label
PACKED = re.compile(r"(?<=.)(-samples( ?\(\d+\))?)?(\.(zip|tm|tar(\.\w+)?|t[gx]z|tbz2))?$", re.IGNORECASE)
# A level with many folders of a few pictures each has one folder per object, not per class. The picture limits are
# for the outer level, where a member may have small classes, and for the inner level.
ITEMS_FROM = 6
PER_ITEM_MOST = (2, 4)

Step = tuple[int, str]  # a folder's level, counted from 1, and its name


class Folders:
    """Labels pictures by the folders that contain them.

    Args:
        paths: Each picture's path, by its name.
        known_classes: The classes of an existing swarm or model, if any.
    """

    def __init__(self, paths: Mapping[str, str], known: Sequence[str] = ()) -> None:
        self._folder_of = {name: path.rpartition("/")[0] for name, path in paths.items()}
        self._sizes = Counter(self._folder_of.values())
        self._known = known
        self._steps = {  # for each folder, the path components that may still be its class
            folder: [step for step in self._steps_of(folder) if not MONTH_OR_DAY.fullmatch(_down_to(step[0], folder))]
            for folder in self._sizes
        }
        self._held_out: dict[str, bool] = {}
        self._passed: dict[str, None] = {}
        self._dropped: set[str] = set()
        self._in_both = in_both_splits(self._sizes)
        self._drop_bins()
        while self._pass_parts() or self._pass_containers():
            pass
        self._settle_splits()

    def is_held_out(self, name: str) -> bool | None:
        """Return whether a picture is in a held-out folder, or None if its folders name no split."""
        return self._held_out.get(self._folder_of[name])

    def label(self, odd: Oddities, *, is_only_way: bool = False) -> list[Item]:
        """Infer the class level and return an item for each picture in a class folder.

        Args:
            diagnostics: Receives the explanation and any warnings.
            is_only_way: Whether folders are the only source of labels. If so, dates and devices are accepted as
                classes when both splits have them.

        Raises:
            DataError: If the user must choose the level.
        """
        inside = self._inside()
        why = "which hold the pictures"
        if not inside:
            return []
        are_meant = any(map(self._is_known, inside)) or (is_only_way and inside.keys() <= self._in_both)
        if not are_meant and self._are_anonymous(0):
            raise DataError(
                f"the folders {some(inside)} look like dates, devices or single items, not classes; sort the "
                f"pictures into a folder per class, or add a table of labels; if they are classes: {self._option(0)}"
            )
        if inner := self._inside(1):
            option = self._option(1) if self._is_nested() else "--label folder:-1"
            why = f"each with all its subfolders ({some(inner)}); for those as classes: {option}"
            if not any(map(self._is_known, inside)) and self._is_nested() and not self._are_anonymous(1):
                if are_repeated(inside.values()):
                    return self._label_crossed(odd)
                if min(map(len, inside.values())) > 1:
                    why = f"; for the outer ones as classes: {self._option(0)}"
                    self._pass(inside)
                    items = self.label(odd)
                    odd.classes_from += why
                    return items
        labels = {folder: steps[0][1] for folder, steps in self._steps.items() if steps}
        levels = " or ".join(map(str, sorted({steps[0][0] for steps in self._steps.values() if steps})))
        passed = f"; not classes: {some(self._passed)}" if self._passed else ""
        odd.classes_from = f"the folders at level {levels} ({some(inside)}), {why}{passed}"
        if False in self._held_out.values():
            unsplit = [folder for folder in labels if folder not in self._held_out]
            if unsplit:
                odd.classes_from += f"; taken for training data too: {some(unsplit)}"
        doubtful = [name for name in doubtful_among(inside) if not self._is_known(name)]
        doubtful = [] if {*doubtful} == self._in_both else doubtful
        odd.add(
            "classes named like a date, a device, a copy or a bin; move them away if they are not classes", *doubtful
        )
        odd.leave_out(
            f"pictures in bins and other folders that are not classes; {self._option(0)} reads them",
            *(name for name, folder in self._folder_of.items() if folder in self._dropped),
        )
        return self._items(labels, odd)

    def label_at(self, option: str, odd: Oddities) -> list[Item]:
        """Label the pictures by a --label value such as "folder:2". Level -1 is a picture's own folder."""
        levels = [*map(int, option.partition(":")[2].split("+"))]
        labels = {}
        for folder in self._sizes:
            if len(steps := self._steps_of(folder)) >= max(map(abs, levels)):
                picked = [steps[level - 1 if level > 0 else level] for level in levels]
                labels[folder] = " ".join(name for _, name in picked)
                said = (split_named(step[1]) for step in steps if step not in picked)
                if any(split_named(name) is not None for _, name in picked) or folder in self._dropped:
                    self._held_out[folder] = any(said)
        if not labels:
            raise DataError(
                f"--label {option}: no picture lies so deep; they are in {some(self._sizes) or 'no folder'}"
            )
        classes = {label for folder, label in labels.items() if folder not in self._dropped}
        bins = (folder for folder in labels if folder in self._dropped and labels[folder] in classes)
        odd.add("bins and the like, read because of --label; move them away to leave them out", *bins)
        odd.classes_from = f"the folders that --label {option} names ({some(labels.values())})"
        return self._items(labels, odd)

    def label_as_known(self, root: str, odd: Oddities) -> list[Item]:
        """Label pictures that may all have one class, matching folder names and `root` to the known classes."""
        labels = {}
        root = PACKED.sub("", root, count=1)
        for folder in self._steps:
            names = [name for _, name in reversed(self._steps_of(folder))]
            found = next(filter(None, (same_class(name, self._known) for name in (*names, root))), "")
            labels[folder] = found or next((name for name in names if part_of(name) is None), root)
        odd.classes_from = f"the name of the pictures' folder ({some(labels.values())})"
        return self._items(labels, odd)

    def _label_crossed(self, odd: Oddities) -> list[Item]:
        """Handle two ambiguous levels: anna/cat and ben/cat have the same structure as cat/indoors and dog/indoors."""
        outer = self._option(0)
        inner = self._option(1)
        both = f"{outer}+{inner.partition(':')[2]}"
        if any(self._is_known(f"{steps[0][1]} {steps[1][1]}") for steps in self._steps.values() if steps[1:]):
            return self.label_at(both.removeprefix("--label "), odd)
        raise DataError(
            f"two levels of folders could be the classes; add {outer} for {some(self._inside(0))}, or {inner} for the "
            f"subfolders {some(self._inside(1))}, or {both} for each pair"
        )

    def _items(self, labels: Mapping[str, str], odd: Oddities) -> list[Item]:
        beside: dict[str, list[str]] = {}
        for folder in sorted(labels, key=lambda folder: (bool(self._held_out.get(folder)), -self._sizes[folder])):
            steps = self._steps.get(folder)
            parent = _down_to(steps[0][0] - 1 if steps else -1, folder)
            beside.setdefault(parent, []).append(labels[folder])
        usual = in_one_spelling(beside.values())
        odd.add("folders taken for the same class", *(f"{a} as {b}" for a, b in usual.items() if a != b))
        return [
            Item(name, usual[labels[folder]], self._held_out.get(folder))
            for name, folder in self._folder_of.items()
            if folder in labels
        ]

    # -- Folders that are not classes ----------------------------------------------------------------------------

    def _drop_bins(self) -> None:
        every = {name for steps in self._steps.values() for _, name in steps}
        bins = {name for name in every - self._in_both if is_bin(name, every) and not self._is_known(name)}
        self._drop(lambda steps: any(name in bins for _, name in steps))

    def _drop(self, is_no_class: Callable[[list[Step]], bool]) -> bool:
        """Leave these folders out, unless too few would remain. Returns whether any were."""
        gone = {folder for folder, steps in self._steps.items() if steps and is_no_class(steps)}
        rest = {"/".join(name for _, name in self._steps[folder]) for folder in self._steps.keys() - gone} - {""}
        if len(rest) < 2 and not any(map(self._is_known, rest)):
            return False
        self._dropped |= gone
        self._steps = {folder: steps for folder, steps in self._steps.items() if folder not in gone}
        return bool(gone)

    def _pass_parts(self) -> bool:
        """Remove the outermost level that is the same for all pictures, or splits them. Returns whether one did."""
        for at in range(min(map(len, filter(None, self._steps.values())), default=0)):
            inside = self._inside(at)
            if all(map(self._is_known, inside)) or not (found := roles(inside)):
                continue
            self._passed |= dict.fromkeys(name for name in found if len(found) > 1 and not found[name].name)
            for folder, steps in self._steps.items():
                if steps:
                    level, name = steps.pop(at)
                    role = found[name]
                    if role.is_held_out is not None:
                        self._held_out[folder] = role.is_held_out
                    if role.name:
                        steps.insert(at, (level, role.name))
            return True
        return False

    def _pass_containers(self) -> bool:
        """Remove outermost folders that hold classes or unsorted pictures. Returns whether there were any."""
        inside = self._inside()
        others = {name: inner for name, inner in inside.items() if not self._is_known(name)}
        unsorted = (unsorted_among(inside) & others.keys()) - self._in_both
        vague = {name for name in others if is_anonymous(name) or split_named(name) is not None}
        flat = {steps[0][1].casefold() for steps in self._steps.values() if len(steps) == 1}
        deeper = [(steps[0][1], name) for steps in self._steps.values() for _, name in steps[1:]]
        with_words = {outer for outer, name in deeper if not is_anonymous(name)}
        found = {outer for outer, name in deeper if outer in others and self._is_known(name)}
        is_vague = len(vague) == len(inside) or (2 * len(vague) >= len(inside) and are_repeated(inside.values()))
        for name in with_words & others.keys():
            like_classes = ({each.casefold() for each in inside[name]} & flat) - {name.casefold()}
            if is_vague or name in unsorted or 2 * len(like_classes) >= len(inside[name]):
                found.add(name)
        if found:
            self._pass(found)
            return True
        return self._drop(lambda steps: steps[0][1] in unsorted)

    def _settle_splits(self) -> None:
        """Follow splits inside some classes only, and drop a test part without labels, such as test/unknown."""
        inner = {folder: split_named(steps[1][1]) for folder, steps in self._steps.items() if steps[1:]}
        if {False, True} <= {*inner.values()}:
            self._held_out |= {folder: part for folder, part in inner.items() if part is not None}
        outermost = {folder: steps[0][1] for folder, steps in self._steps.items() if steps}
        trained = {name for folder, name in outermost.items() if not self._held_out.get(folder)}
        tested = {name for folder, name in outermost.items() if self._held_out.get(folder)}
        if len(tested) == 1 and not same_class(min(tested), [*trained]) and not self._is_known(min(tested)):
            self._drop(lambda steps: steps[0][1] in tested)

    def _pass(self, names: Collection[str]) -> None:
        self._passed |= dict.fromkeys(sorted(names))
        for folder, steps in self._steps.items():
            if steps and steps[0][1] in names and (part := split_named(steps.pop(0)[1])) is not None:
                self._held_out[folder] = part

    # -- The levels that remain; `depth` counts them from 0 ------------------------------------------------------

    def _steps_of(self, folder: str) -> list[Step]:
        names = (name if name in self._known else PACKED.sub("", name, count=1) for name in folder.split("/") if name)
        return [*enumerate(names, 1)]

    def _inside(self, at: int = 0) -> dict[str, set[str]]:
        """Map each folder name at a level to the names of its subfolders."""
        inside: dict[str, set[str]] = {}
        for steps in self._steps.values():
            if steps[at:]:
                inside.setdefault(steps[at][1], set()).update(name for _, name in steps[at + 1 : at + 2])
        return inside

    def _is_nested(self) -> bool:
        """Whether each outermost folder has subfolders, and these hold nearly all pictures."""
        shallow = sum(self._sizes[folder] for folder, steps in self._steps.items() if len(steps) == 1)
        return all(self._inside().values()) and 10 * shallow <= self._sizes.total()

    def _are_anonymous(self, at: int) -> bool:
        """Whether a level's folders are dates, devices or items. Below another level, numbers are items too."""
        sizes = Counter[str]()
        for folder, steps in self._steps.items():
            sizes.update({name: self._sizes[folder] for _, name in steps[at : at + 1]})
        if len(sizes) >= ITEMS_FROM and max(sizes.values()) <= PER_ITEM_MOST[at] and (at or not self._held_out):
            return True
        if at:
            return 2 * sum(is_anonymous(name) or any(map(str.isdecimal, name)) for name in sizes) > len(sizes)
        return all(map(is_anonymous, sizes))

    def _option(self, at: int) -> str:
        ((level, _),) = Counter(steps[at][0] for steps in self._steps.values() if steps[at:]).most_common(1)
        return f"--label folder:{level}"

    def _is_known(self, name: str) -> bool:
        return bool(self._known and same_class(name, self._known))


def _down_to(level: int, folder: str) -> str:
    return "/".join(folder.split("/")[:level])

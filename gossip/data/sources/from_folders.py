"""Infers which folder level holds the class labels of pictures, and explains the choice.

Starting from the outermost level, it skips split folders (`parts.py`) and folders named after a date, a device or a
single object. If two levels could be the classes, it asks for --label.

A folder's "level" is its position in the full path, counted from 1. Its "depth" is its position among the levels that
have not been skipped, counted from 0.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

from gossip.data.class_names import canonical_spellings, same_class
from gossip.data.sources.account import format_examples
from gossip.data.sources.parts import (
    MONTH_OR_DAY,
    folder_names_in_both_splits,
    have_common_subfolders,
    is_discard_folder,
    is_generic_name,
    is_held_out_name,
    is_held_out_path,
    partition_roles,
    suspicious_classes,
    unsorted_folders,
)
from gossip.data.sources.source import DataDiagnostics, Item
from gossip.errors import DataError

FOLDER_LEVELS_OPTION = re.compile(r"folder:(-?[1-9]\d?(?:\+-?[1-9]\d?)*)")  # a value of --label
ARCHIVE_ENDING = re.compile(r"(?<=.)(-samples( ?\(\d+\))?)?(\.(zip|tm|tar(\.\w+)?|t[gx]z|tbz2))?$", re.IGNORECASE)
# A level with many folders of a few pictures each has one folder per photographed object, not per class. The picture
# limits apply at depth 0 and depth 1. The limit at depth 0 is lower, because a user may really have small classes.
OBJECT_FOLDERS_MIN = 6
PICTURES_PER_OBJECT_MAX = (2, 4)

PathComponent = tuple[int, str]  # a folder's level, counted from 1, and its name


class Folders:
    """Labels pictures by the folders that contain them.

    Args:
        paths: Each picture's path, by its name.
        known_classes: The classes of an existing run or model, if any.
    """

    def __init__(self, paths: Mapping[str, str], known_classes: Sequence[str] = ()) -> None:
        self._folder_by_picture = {name: path.rpartition("/")[0] for name, path in paths.items()}
        self._picture_counts = Counter(self._folder_by_picture.values())  # the number of pictures in each folder
        self._known_classes = known_classes
        # For each folder, the (level, name) components of its path that may still be its class. Throughout this class,
        # `components[0][1]` is thus the outermost candidate's name, and `components[0][0]` is its level.
        self._components = {
            folder: [
                component
                for component in self._split_path(folder)
                if not MONTH_OR_DAY.fullmatch(_path_prefix(component[0], folder))
            ]
            for folder in self._picture_counts
        }
        self._is_held_out_by_folder: dict[str, bool] = {}
        self._skipped_names: dict[str, None] = {}
        self._dropped_folders: set[str] = set()
        self._names_in_both_splits = folder_names_in_both_splits(self._picture_counts)
        self._drop_trash_folders()
        while self._skip_split_level() or self._skip_containers():
            pass
        self._resolve_splits()

    def is_held_out(self, name: str) -> bool | None:
        """Return whether a picture is in a held-out folder, or None if its folders name no split."""
        return self._is_held_out_by_folder.get(self._folder_by_picture[name])

    def label(self, diagnostics: DataDiagnostics, *, is_last_resort: bool = False) -> list[Item]:
        """Infer the class level and return an item for each picture in a class folder.

        Args:
            diagnostics: Receives the explanation and any warnings.
            is_last_resort: Whether folders are the only source of labels. If so, dates and devices are accepted as
                classes when both splits have them.

        Raises:
            DataError: If the user must choose the level.
        """
        subfolders = self._subfolders()
        explanation = "which hold the pictures"
        if not subfolders:
            return []
        are_certain_classes = any(map(self._is_known_class, subfolders)) or (
            is_last_resort and subfolders.keys() <= self._names_in_both_splits
        )
        if not are_certain_classes and self._are_non_class_folders(0):
            raise DataError(
                f"the folders {format_examples(subfolders)} look like dates, devices or single items, not classes; "
                "sort the pictures into a folder per class, or add a table of labels; "
                f"if they are classes: {self._label_option(0)}"
            )
        if inner := self._subfolders(1):
            option = self._label_option(1) if self._are_most_pictures_nested() else "--label folder:-1"
            explanation = (
                f"each with all its subfolders ({format_examples(inner)}); to use the subfolders as classes: {option}"
            )
            if (
                not any(map(self._is_known_class, subfolders))
                and self._are_most_pictures_nested()
                and not self._are_non_class_folders(1)
            ):
                if have_common_subfolders(subfolders.values()):
                    return self._label_ambiguous_levels(diagnostics)
                if min(map(len, subfolders.values())) > 1:
                    explanation = f"; to use the outer folders as classes: {self._label_option(0)}"
                    self._skip(subfolders)
                    items = self.label(diagnostics)
                    diagnostics.classes_from += explanation
                    return items
        labels = {folder: components[0][1] for folder, components in self._components.items() if components}
        levels = " or ".join(
            map(str, sorted({components[0][0] for components in self._components.values() if components}))
        )
        skipped_note = f"; not classes: {format_examples(self._skipped_names)}" if self._skipped_names else ""
        diagnostics.classes_from = (
            f"the folders at level {levels} ({format_examples(subfolders)}), {explanation}{skipped_note}"
        )
        if False in self._is_held_out_by_folder.values():  # some folder is named as the training split
            folders_without_split = [folder for folder in labels if folder not in self._is_held_out_by_folder]
            if folders_without_split:
                diagnostics.classes_from += f"; taken for training data too: {format_examples(folders_without_split)}"
        suspicious_names = [name for name in suspicious_classes(subfolders) if not self._is_known_class(name)]
        suspicious_names = [] if {*suspicious_names} == self._names_in_both_splits else suspicious_names
        diagnostics.add(
            "classes named like a date, a device, a copy or trash; move them away if they are not classes",
            *suspicious_names,
        )
        diagnostics.leave_out(
            f"pictures in trash and other folders that are not classes; {self._label_option(0)} reads them",
            *(name for name, folder in self._folder_by_picture.items() if folder in self._dropped_folders),
        )
        return self._items(labels, diagnostics)

    def label_at(self, option: str, diagnostics: DataDiagnostics) -> list[Item]:
        """Label the pictures by a --label value such as "folder:2". Level -1 is a picture's own folder."""
        levels = [*map(int, option.partition(":")[2].split("+"))]
        labels = {}
        for folder in self._picture_counts:
            if len(components := self._split_path(folder)) >= max(map(abs, levels)):
                selected_components = [components[level - 1 if level > 0 else level] for level in levels]
                labels[folder] = " ".join(name for _, name in selected_components)
                held_out_flags = (
                    is_held_out_name(component[1]) for component in components if component not in selected_components
                )
                if (
                    any(is_held_out_name(name) is not None for _, name in selected_components)
                    or folder in self._dropped_folders
                ):
                    self._is_held_out_by_folder[folder] = any(held_out_flags)
        if not labels:
            raise DataError(
                f"--label {option}: no picture is nested that deeply; "
                f"the pictures are in {format_examples(self._picture_counts) or 'no folder'}"
            )
        classes = {label for folder, label in labels.items() if folder not in self._dropped_folders}
        trash_folders = (folder for folder in labels if folder in self._dropped_folders and labels[folder] in classes)
        diagnostics.add("trash folders, read because of --label; move them away to leave them out", *trash_folders)
        diagnostics.classes_from = f"the folders that --label {option} names ({format_examples(labels.values())})"
        return self._items(labels, diagnostics)

    def label_as_known(self, root: str, diagnostics: DataDiagnostics) -> list[Item]:
        """Label pictures that may all have one class, by matching folder names to the known classes.

        `root` is the name of the top folder or archive, which may also name the class.
        """
        labels = {}
        root = ARCHIVE_ENDING.sub("", root, count=1)
        for folder in self._components:
            names = [name for _, name in reversed(self._split_path(folder))]
            known_class = next(filter(None, (same_class(name, self._known_classes) for name in (*names, root))), "")
            labels[folder] = known_class or next((name for name in names if is_held_out_path(name) is None), root)
        diagnostics.classes_from = f"the name of the pictures' folder ({format_examples(labels.values())})"
        return self._items(labels, diagnostics)

    def _label_ambiguous_levels(self, diagnostics: DataDiagnostics) -> list[Item]:
        """Handle two ambiguous levels: anna/cat and ben/cat have the same structure as cat/indoors and dog/indoors."""
        outer = self._label_option(0)
        inner = self._label_option(1)
        combined_option = f"{outer}+{inner.partition(':')[2]}"
        if any(
            self._is_known_class(f"{components[0][1]} {components[1][1]}")
            for components in self._components.values()
            if components[1:]
        ):
            return self.label_at(combined_option.removeprefix("--label "), diagnostics)
        raise DataError(
            f"two levels of folders could be the classes; add {outer} for {format_examples(self._subfolders(0))}, "
            f"or {inner} for the subfolders {format_examples(self._subfolders(1))}, "
            f"or {combined_option} for each pair"
        )

    def _items(self, labels: Mapping[str, str], diagnostics: DataDiagnostics) -> list[Item]:
        labels_by_parent: dict[str, list[str]] = {}
        for folder in sorted(
            labels, key=lambda folder: (bool(self._is_held_out_by_folder.get(folder)), -self._picture_counts[folder])
        ):
            components = self._components.get(folder)
            parent = _path_prefix(components[0][0] - 1 if components else -1, folder)
            labels_by_parent.setdefault(parent, []).append(labels[folder])
        canonical = canonical_spellings(labels_by_parent.values())
        diagnostics.add("folders taken for the same class", *(f"{a} as {b}" for a, b in canonical.items() if a != b))
        return [
            Item(name, canonical[labels[folder]], self._is_held_out_by_folder.get(folder))
            for name, folder in self._folder_by_picture.items()
            if folder in labels
        ]

    # -- Folders that are not classes ----------------------------------------------------------------------------

    def _drop_trash_folders(self) -> None:
        all_names = {name for components in self._components.values() for _, name in components}
        trash_folders = {
            name
            for name in all_names - self._names_in_both_splits
            if is_discard_folder(name, all_names) and not self._is_known_class(name)
        }
        self._drop(lambda components: any(name in trash_folders for _, name in components))

    def _drop(self, should_drop: Callable[[list[PathComponent]], bool]) -> bool:
        """Drop the matching folders, unless too few folders would remain. Return whether any folder was dropped."""
        dropped_folders = {
            folder for folder, components in self._components.items() if components and should_drop(components)
        }
        rest = {
            "/".join(name for _, name in self._components[folder])
            for folder in self._components.keys() - dropped_folders
        } - {""}
        if len(rest) < 2 and not any(map(self._is_known_class, rest)):
            return False
        self._dropped_folders |= dropped_folders
        self._components = {
            folder: components for folder, components in self._components.items() if folder not in dropped_folders
        }
        return bool(dropped_folders)

    def _skip_split_level(self) -> bool:
        """Skip the outermost level that has a single folder, or splits such as train and test.

        Returns whether such a level was found.
        """
        for depth in range(min(map(len, filter(None, self._components.values())), default=0)):
            subfolders = self._subfolders(depth)
            if all(map(self._is_known_class, subfolders)) or not (role_by_name := partition_roles(subfolders)):
                continue
            self._skipped_names |= dict.fromkeys(
                name for name in role_by_name if len(role_by_name) > 1 and not role_by_name[name].name
            )
            for folder, components in self._components.items():
                if components:
                    level, name = components.pop(depth)
                    role = role_by_name[name]
                    if role.is_held_out is not None:
                        self._is_held_out_by_folder[folder] = role.is_held_out
                    if role.name:
                        components.insert(depth, (level, role.name))
            return True
        return False

    def _skip_containers(self) -> bool:
        """Skip outer folders that merely contain class folders, or else drop folders of unsorted pictures.

        Returns whether anything changed.
        """
        subfolders = self._subfolders()
        unknown_folders = {name: inner for name, inner in subfolders.items() if not self._is_known_class(name)}
        unsorted = (unsorted_folders(subfolders) & unknown_folders.keys()) - self._names_in_both_splits
        generic_names = {
            name for name in unknown_folders if is_generic_name(name) or is_held_out_name(name) is not None
        }
        leaf_names = {components[0][1].casefold() for components in self._components.values() if len(components) == 1}
        nested_pairs = [
            (components[0][1], name) for components in self._components.values() for _, name in components[1:]
        ]
        with_named_subfolders = {outer for outer, name in nested_pairs if not is_generic_name(name)}
        containers = {outer for outer, name in nested_pairs if outer in unknown_folders and self._is_known_class(name)}
        are_outer_names_generic = len(generic_names) == len(subfolders) or (
            2 * len(generic_names) >= len(subfolders) and have_common_subfolders(subfolders.values())
        )
        for name in with_named_subfolders & unknown_folders.keys():
            class_like_subfolders = ({subfolder.casefold() for subfolder in subfolders[name]} & leaf_names) - {
                name.casefold()
            }
            if are_outer_names_generic or name in unsorted or 2 * len(class_like_subfolders) >= len(subfolders[name]):
                containers.add(name)
        if containers:
            self._skip(containers)
            return True
        return self._drop(lambda components: components[0][1] in unsorted)

    def _resolve_splits(self) -> None:
        """Apply train and test folders that only some classes contain. Drop unlabelled data such as test/unknown."""
        inner = {
            folder: is_held_out_name(components[1][1])
            for folder, components in self._components.items()
            if components[1:]
        }
        if {False, True} <= {*inner.values()}:
            self._is_held_out_by_folder |= {
                folder: is_held_out for folder, is_held_out in inner.items() if is_held_out is not None
            }
        outermost = {folder: components[0][1] for folder, components in self._components.items() if components}
        train_classes = {name for folder, name in outermost.items() if not self._is_held_out_by_folder.get(folder)}
        test_classes = {name for folder, name in outermost.items() if self._is_held_out_by_folder.get(folder)}
        if (
            len(test_classes) == 1
            and not same_class(min(test_classes), [*train_classes])
            and not self._is_known_class(min(test_classes))
        ):
            self._drop(lambda components: components[0][1] in test_classes)

    def _skip(self, names: Collection[str]) -> None:
        """Remove these outermost folder names from the class candidates, and record the split that they name."""
        self._skipped_names |= dict.fromkeys(sorted(names))
        for folder, components in self._components.items():
            if (
                components
                and components[0][1] in names
                and (is_held_out := is_held_out_name(components.pop(0)[1])) is not None
            ):
                self._is_held_out_by_folder[folder] = is_held_out

    # -- The levels that remain; `depth` counts them from 0 ------------------------------------------------------

    def _split_path(self, folder: str) -> list[PathComponent]:
        names = (
            name if name in self._known_classes else ARCHIVE_ENDING.sub("", name, count=1)
            for name in folder.split("/")
            if name
        )
        return [*enumerate(names, 1)]

    def _subfolders(self, depth: int = 0) -> dict[str, set[str]]:
        """Map each folder name at a level to the names of its subfolders."""
        subfolders: dict[str, set[str]] = {}
        for components in self._components.values():
            if components[depth:]:
                subfolders.setdefault(components[depth][1], set()).update(
                    name for _, name in components[depth + 1 : depth + 2]
                )
        return subfolders

    def _are_most_pictures_nested(self) -> bool:
        """Whether each outermost folder has subfolders, and these hold nearly all pictures."""
        shallow_picture_count = sum(
            self._picture_counts[folder] for folder, components in self._components.items() if len(components) == 1
        )
        return all(self._subfolders().values()) and 10 * shallow_picture_count <= self._picture_counts.total()

    def _are_non_class_folders(self, depth: int) -> bool:
        """Return whether the folders at `depth` are named after dates, devices or single objects.

        In subfolders, any name with a digit, such as "plant 1", counts as an object.
        """
        sizes = Counter[str]()
        for folder, components in self._components.items():
            sizes.update({name: self._picture_counts[folder] for _, name in components[depth : depth + 1]})
        if (
            len(sizes) >= OBJECT_FOLDERS_MIN
            and max(sizes.values()) <= PICTURES_PER_OBJECT_MAX[depth]
            and (depth or not self._is_held_out_by_folder)
        ):
            return True
        if depth:
            return 2 * sum(is_generic_name(name) or any(map(str.isdecimal, name)) for name in sizes) > len(sizes)
        return all(map(is_generic_name, sizes))

    def _label_option(self, depth: int) -> str:
        """Return the --label option that selects the folders at `depth` as classes."""
        ((level, _),) = Counter(
            components[depth][0] for components in self._components.values() if components[depth:]
        ).most_common(1)
        return f"--label folder:{level}"

    def _is_known_class(self, name: str) -> bool:
        return bool(self._known_classes and same_class(name, self._known_classes))


def _path_prefix(level: int, folder: str) -> str:
    return "/".join(folder.split("/")[:level])

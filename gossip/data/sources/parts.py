"""Distinguishes folders that partition a data set, such as train and test, from folders that are classes.

Splits are recognised under many names: training_set, x_test, seg_train, trainImages. Numbered folders such as fold1
and fold2, or one folder per day, are partitions if they contain the same subfolders. Folders for dates, devices and
deleted files are recognised by name.
"""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

# Maps a lower-case split name to whether it is held out, or to None if the split is unlabelled.
HELD_OUT_BY_SPLIT: dict[str, bool | None] = {
    **dict.fromkeys(("train", "training"), False),
    **dict.fromkeys(("test", "testing", "val", "valid", "validation", "eval", "dev", "holdout"), True),
    **dict.fromkeys(("unlabelled", "unlabeled", "unsup", "pred", "predict"), None),
}
# HELD_OUT_BY_SPLIT, plus names that count as a split only if they are a folder's entire name. For example,
# car_evaluation.csv is not a split.
SPLITS = {
    **HELD_OUT_BY_SPLIT,
    **dict.fromkeys(("trainingsdaten", "entrenamiento", "entraînement", "treino", "treinamento", "训练集"), False),
    **dict.fromkeys(("tests", "evaluation", "heldout", "testdaten", "prueba", "teste", "测试集"), True),
    **dict.fromkeys(("validierung", "validación", "validacion", "validação", "validacao", "验证集"), True),
}
# Words that are ignored in a split's name, as in training_set.
FILLER_WORDS = {
    *("set", "data", "dataset", "split", "sample", "samples", "file", "files", "x", "y", "image", "images", "img"),
    *("imgs", "picture", "pictures", "pic", "pics", "photo", "photos"),
}

# The patterns below match whole names in lower case, with one space between words and numbers.
MONTH = r"(jan|febr?)(uary?)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?|(sept?|nov|dec)(ember)?|oct(ober)?"
YEAR = r"(19[7-9]|20[0-4])\d"
# Default folder names of cameras and photo libraries, and common names for unsorted pictures.
UNSORTED = re.compile(
    rf"(([a-z]+ )?(ph|f)otos? \w+ |(\d\d? )?({MONTH}) (\d\d? )?|(\d\d? ){{2}})?{YEAR}( ?\d\d?){{0,2}}( ({MONTH}))?"
    r"|dcim|1\d\d (apple|andro|canon|nikon|gopro|media|msdcf|olymp|fuji|pana)|camera (roll|uploads?)|whatsapp images"
    r"|all (photos|pictures|images)|recents|favou?rites|downloads|(new|untitled) folder( \d+)?|unsorted|to ?sort"
    r"|unlabell?ed|inbox|test|validation|(neuer ordner|nouveau dossier|nueva carpeta|新建文件夹|новая папка)( \d+)?"
)
# Generic names. These can be classes ("phone" next to "cup"), but not if every folder has such a name.
GENERIC_NAME = re.compile(
    rf"{MONTH}|(spring|summer|autumn|fall|winter) {YEAR}|.*\b{YEAR} \d\d \d\d\b.*"
    r"|(\w+ ?s |my |old |new |from )?((i|smart|cell)?phone|ipad|camera|webcam|dslr|gopro|sd card)( \d.*| [a-z])?"
    r"|(pixel|galaxy|canon|nikon) (\w+ )?\d.*|(tablet|drone|scanner|android|mobile|cam|device|set)( \d+)?"
    r"|images?|imgs?|photos?|pictures?|pics|data|originals?|edited|jpe?g|png"
    r"|(.+ )?(part|fold|batch|shard|chunk|session|folder|export|takeout|images?|img|dsc|photos?|item|patient|obs"
    r"|observation|specimen)( \d+)+"
)
MONTH_OR_DAY = re.compile(rf"(.*/)?{YEAR}/(0[1-9]|1[0-2])(/[0-3]\d)?")  # a whole path: 2024/05/17
IDENTIFIER = re.compile(r"[0-9a-f-]{20,}")  # a UUID or a checksum
DISCARD_FOLDERS = re.compile(
    r"(recently )?deleted( items| photos| files)?|recycle bin|thumbnails?|duplicates|ipod photo cache"
)
# For example, "cat (1)" or "cat - Copy".
COPY_FOLDER_NAME = re.compile(r"(.+?)( ?\(\d+\)|[ _-]+(copy|kopie|copie|copia)( \d+)?)", re.IGNORECASE)
TRASH = {"trash", "bin", "papierkorb", "corbeille", "papelera", "cestino", "prullenbak"}
# Typical classes of data sets in which "trash" or "bin" is a real class, such as waste sorting.
WASTE_CLASSES = re.compile(
    r"recycl|compost|cardboard|plastic|paper|glass|metal|organic|clean|waste|bottle|chair|(no|not|non) ?trash"
)


class Role(NamedTuple):
    """The meaning of a partition folder's name.

    Attributes:
        is_held_out: Whether it holds test data; None if the name indicates no split.
        name: The class that the name includes, such as "cats" for train_cats, or "".
    """

    is_held_out: bool | None
    name: str = ""


def partition_roles(subfolders: Mapping[str, Collection[str]]) -> dict[str, Role]:
    """Decide whether the folders at one level partition the data.

    Args:
        subfolders: The names of each folder's subfolders.

    Returns:
        Each folder's role, or {} if the folders are classes.
    """
    words = {name: _words(name) for name in subfolders}
    split_words = {name: [word for word in tokens if word in HELD_OUT_BY_SPLIT] for name, tokens in words.items()}
    other_words = {
        name: tuple(w for w in words[name] if w not in HELD_OUT_BY_SPLIT and w not in FILLER_WORDS)
        for name in subfolders
    }
    if len(subfolders) == 1:
        ((name, tokens),) = split_words.items()
        return {name: Role(HELD_OUT_BY_SPLIT[tokens[0]] if len(tokens) == 1 and not other_words[name] else None)}
    if any(split_words.values()) and not any(other_words.values()):  # e.g. the folders train, test, images
        return {name: Role(HELD_OUT_BY_SPLIT[tokens[-1]] if tokens else None) for name, tokens in split_words.items()}
    if all(len(tokens) == 1 for tokens in split_words.values()):
        class_names = {name: _strip_split_name(name) for name in subfolders}
        counts = Counter(class_names.values())
        class_names_differ_only_in_symbols = (
            len(counts) > len({*other_words.values()}) and all(other_words.values()) and not any(subfolders.values())
        )
        if class_names_differ_only_in_symbols and min(counts.values()) > 1:  # train_A+, test_A+, train_A- ...
            return {name: Role(HELD_OUT_BY_SPLIT[tokens[0]], class_names[name]) for name, tokens in split_words.items()}
        if len({*filter(None, other_words.values())}) == 1:  # seg_train and seg_test
            return {name: Role(HELD_OUT_BY_SPLIT[tokens[0]]) for name, tokens in split_words.items()}
        # For example train_cats, test_cats, train_dogs and test_dogs.
        if all(other_words.values()) and min(Counter(other_words.values()).values()) > 1:
            return {
                name: Role(HELD_OUT_BY_SPLIT[tokens[0]], " ".join(other_words[name]))
                for name, tokens in split_words.items()
            }
    splits = {name: is_held_out_name(name) for name in subfolders}
    other_names = {name for name, split in splits.items() if split is None}
    split_subfolders = {inner for name in subfolders.keys() - other_names for inner in subfolders[name]}
    if {False, True} <= {*splits.values()} and (
        other_names.isdisjoint(split_subfolders) if split_subfolders else len(other_names) < 2
    ):
        return {name: Role(split) for name, split in splits.items()}  # e.g. the folders train, test, examples
    are_named_like_classes = any({"class", "grade", "stage", "type", "label"} & {*tokens} for tokens in words.values())
    has_non_generic_subfolders = not all(is_generic_name(name) for names in subfolders.values() for name in names)
    if (
        differ_only_in_numbers(subfolders)
        and has_non_generic_subfolders
        and not are_named_like_classes
        and have_common_subfolders(subfolders.values())
    ):
        return dict.fromkeys(subfolders, Role(None))
    return {}


def differ_only_in_numbers(names: Collection[str]) -> bool:
    """Return whether the names differ only in their numbers, like fold1 and fold2, or dates."""
    return len(names) > 1 and len({re.sub(r"\d+", "0", name.casefold()) for name in names}) == 1


def is_held_out_name(name: str) -> bool | None:
    """Return True if `name` is just the name of a held-out split, False for a training split, and otherwise None."""
    words = [word for word in _words(name) if word not in FILLER_WORDS]
    return SPLITS.get(words[0]) if len(words) == 1 else None


def folder_names_in_both_splits(folders: Collection[str]) -> set[str]:
    """Return the folder names that occur directly below both train and test, which are probably classes."""
    last_two_components = [folder.split("/")[-2:] for folder in folders if "/" in folder]
    train_names, test_names = (
        {name for outer, name in last_two_components if is_held_out_name(outer) is is_held_out}
        for is_held_out in (False, True)
    )
    shared_names = {name for name in train_names & test_names if not DISCARD_FOLDERS.fullmatch(_normalise_name(name))}
    return shared_names if len(shared_names) > 1 and "images" not in map(_normalise_name, shared_names) else set()


def is_generic_name(name: str) -> bool:
    """Return whether a folder is named after a date, a device, a batch or an item."""
    normalised_name = _normalise_name(name)
    return bool(
        UNSORTED.fullmatch(normalised_name)
        or GENERIC_NAME.fullmatch(normalised_name)
        or IDENTIFIER.fullmatch(name.lower())
    )


def unsorted_folders(names: Collection[str]) -> set[str]:
    """Return the folders of unsorted pictures, such as DCIM or 2024.

    A number counts as a year only if all numeric names look like dates. So 500, 1000 and 2000 remain classes.
    """
    are_dates = all(is_generic_name(name) for name in names if name[0].isdecimal())
    return {
        name for name in names if UNSORTED.fullmatch(_normalise_name(name)) and (are_dates or not name[0].isdecimal())
    }


def is_discard_folder(name: str, folders: Collection[str]) -> bool:
    """Return whether a folder holds deleted pictures, or derived pictures such as thumbnails and masks.

    `folders` holds the names of all folders. If they include "glass" or "paper", then "trash" is a real class.
    """
    normalised_name = _normalise_name(name)
    other_names = map(_normalise_name, folders)
    if normalised_name in TRASH:
        return not any(map(WASTE_CLASSES.match, other_names))
    if normalised_name == "archive":
        return any(other.startswith(("google ", "photos from ")) for other in other_names)
    if normalised_name in ("masks", "annotations", "segmentations", "ground truth"):
        return "images" in other_names or (normalised_name == "ground truth" and "test" in folders)
    return bool(DISCARD_FOLDERS.fullmatch(normalised_name))


def suspicious_classes(classes: Collection[str]) -> list[str]:
    """Return class names that may be mistakes, such as "iPhone 13", "images" or "cat (1)", but not "phone" or "May"."""
    simple_names = {
        name for name in classes if name.isalnum() and name.casefold() not in ("images", "photos", "pictures")
    }
    suspicious_names = {
        name
        for name in classes
        if is_discard_folder(name, classes) or (is_generic_name(name) and name not in simple_names)
    }
    suspicious_names |= {name for name in classes if (copy := COPY_FOLDER_NAME.fullmatch(name)) and copy[1] in classes}
    if sum(bool(WASTE_CLASSES.match(_normalise_name(name))) for name in classes) < min(2, len(classes) - 1):
        suspicious_names |= {name for name in classes if _normalise_name(name) in TRASH}
    return sorted(suspicious_names | unsorted_folders(classes) - {"test"})


def _normalise_name(name: str) -> str:
    return " ".join(re.findall(r"\d+|[^\W\d_]+", name.casefold()))


def is_held_out_path(name: str) -> bool | None:
    """Return whether a file is held out according to the last split name in its path, or None if there is none."""
    return next((HELD_OUT_BY_SPLIT[word] for word in reversed(_words(name)) if word in HELD_OUT_BY_SPLIT), None)


def _strip_split_name(name: str) -> str:
    """Remove the split from a folder name, keeping digits and signs: train_CD4- becomes cd4-."""
    word = "|".join(sorted(HELD_OUT_BY_SPLIT, key=len, reverse=True))
    return re.sub(rf"^({word})[ _.-]?|[ _.-]?({word})$|[ _.-]({word})(?=[ _.-])", "", name.casefold(), count=1)


def have_common_subfolders(subfolders: Collection[Collection[str]]) -> bool:
    """Return whether at least half of the subfolder names occur in more than one parent folder."""
    counts = Counter(name.casefold() for names in subfolders for name in set(names))
    return len(counts) > 1 and 2 * sum(count > 1 for count in counts.values()) >= len(counts)


def _words(name: str) -> Sequence[str]:
    """Split a name into lower-case words. TrainingSet, training_set and trainingset all give training and set."""
    words: list[str] = []
    for word in re.findall(r"[^\W\d_]+", re.sub(r"(?<=[^\W\d_A-Z])(?=[A-Z])", " ", name)):
        word = word.casefold()
        decompositions = [
            (split_name, word.replace(split_name, "", 1))
            for split_name in HELD_OUT_BY_SPLIT
            if word.startswith(split_name) or word.endswith(split_name)
        ]
        words += next(((split_name, rest) for split_name, rest in decompositions if rest in FILLER_WORDS), (word,))
    return words

"""Reads labelled pictures from zip files with one folder per class: .../CLASS/ANYTHING.jpg.

Archives from Windows, macOS and old tools are accepted. System files such as .DS_Store are skipped, and the encoding of
folder names is detected. The sizes that an archive declares are not trusted: reading stops at a fixed limit.
"""

import io
import lzma
import struct
import zipfile
import zlib
from pathlib import PurePosixPath

import numpy as np
from numpy.typing import NDArray

from gossip.data.images import read_image
from gossip.errors import DataError
from gossip.util.text import normalised

PICTURE_BYTES_MAX = 1 << 24
# The exceptions that the standard library raises for damaged archives and compressed files.
ARCHIVE_READ_ERRORS = (
    zipfile.BadZipFile,
    zlib.error,
    lzma.LZMAError,
    struct.error,
    EOFError,
    OSError,
    RuntimeError,
    ValueError,
)

# The lower-case names of system files and folders to skip. Names that start with a dot are skipped as well.
IGNORED_NAMES = {
    "__macosx", "icon\r", "$recycle.bin", "system volume information", "lost+found",
    "@eadir", "#recycle", "#snapshot", "@recycle", "@recently-snapshot", "@__thumb",  # Synology and QNAP NAS
}  # fmt: skip
METADATA_NAMES = {"readme", "license", "licence", "copying"}
METADATA_SUFFIXES = {
    ".db", ".ini", ".txt", ".md", ".csv", ".tsv", ".json", ".xml", ".yaml", ".yml", ".toml",
    ".html", ".htm", ".pdf", ".url", ".lnk",
}  # fmt: skip
CLASSES_SHOWN = 10  # the number of class names that an error message lists

UTF_8_FLAG, ENCRYPTED_FLAG = 0x800, 0x1  # in ZipInfo.flag_bits
FOLDER_FLAG = 0x10  # in ZipInfo.external_attr
# Encodings to try for names without UTF_8_FLAG. Macs write UTF-8 without setting the flag. Windows and old tools
# write a regional code page. This is no guess: an encoding counts only if it turns every folder's name into a class of
# the recipe. A recipe pins its zip file by a checksum, so that file cannot be saved again as UTF-8.
ENCODINGS = (
    "utf-8", "cp437", "cp850", "cp1252", "cp852", "cp1250", "cp866", "cp1251", "cp737", "cp1253", "mac_roman",
    "cp932", "gbk", "big5", "euc_kr",
)  # fmt: skip

LabelledEntries = list[tuple[int | None, str, zipfile.ZipInfo]]  # label, decoded name, member of the zip file


def read_zip(
    content: bytes, classes: tuple[str, ...], shape: tuple[int, int, int], max_count: int
) -> tuple[NDArray[np.uint8], NDArray[np.uint16]]:
    """Decode a zip file into (images uint8[n, *shape], labels uint16[n]), sorted by class, then by name.

    Raises:
        DataError: If there are more than `max_count` pictures, a picture has another size, a folder matches no class,
            or the file is damaged.
    """
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            entries = _picture_entries(archive, classes)
            if len(entries) > max_count:
                raise DataError(
                    f"holds {len(entries)} pictures, expected {max_count} at most by the recipe's number of samples"
                )
            images = np.empty((len(entries), *shape), np.uint8)
            for image, (_, name, member) in zip(images, entries, strict=True):
                image[:] = read_image(_read(archive, member, name), shape, exact=True, name=name)
    except NotImplementedError as error:
        raise DataError("is compressed in a way that cannot be read here; expected an ordinary zip file") from error
    except ARCHIVE_READ_ERRORS as error:
        raise DataError(f"is a damaged zip file ({error})") from error
    return images, np.array([label for label, _, _ in entries], np.uint16)


def _picture_entries(archive: zipfile.ZipFile, classes: tuple[str, ...]) -> list[tuple[int, str, zipfile.ZipInfo]]:
    """Return (label, name, member) of each picture, sorted by label and by stored name. Raises DataError."""
    labels = _labels_by_folder_name(classes)
    members = [member for member in archive.infolist() if member.file_size or not member.external_attr & FOLDER_FLAG]
    encodings = ENCODINGS if any(map(has_unknown_encoding, members)) else ENCODINGS[:1]
    decodings = [_label_entries(members, encoding, labels) for encoding in encodings]
    unknown_names = [next((name for label, name, _ in entries if label is None), "") for entries in decodings]
    if all(unknown_names):
        name = min(unknown_names, key=lambda name: "\ufffd" in name)  # prefer a name without decoding errors
        class_list = ", ".join(classes[:CLASSES_SHOWN]) + (", ..." if len(classes) > CLASSES_SHOWN else "")
        raise DataError(f"holds {name!r}, expected a folder for each of {class_list}")
    # The same byte is a different letter in different encodings, so keep only the encodings under which every folder
    # matches a class.
    first, *others = (
        entries for entries, unknown_name in zip(decodings, unknown_names, strict=True) if not unknown_name
    )
    if any([label for label, *_ in entries] != [label for label, *_ in first] for entries in others):
        raise DataError("does not say how its folders' names are encoded, and several ways fit; expected UTF-8")
    pictures = [(label, name, member) for label, name, member in first if label is not None]
    return sorted(pictures, key=lambda picture: (picture[0], picture[2].orig_filename))


def _read(archive: zipfile.ZipFile, member: zipfile.ZipInfo, name: str) -> bytes:
    if member.flag_bits & ENCRYPTED_FLAG:
        raise DataError(f"{name}: encrypted with a password; expected a zip file without one")
    with archive.open(member) as file:
        data = file.read(PICTURE_BYTES_MAX + 1)
    if len(data) > PICTURE_BYTES_MAX:
        raise DataError(f"{name}: more than {PICTURE_BYTES_MAX:,} bytes; expected a smaller picture")
    return data


# -- Names -----------------------------------------------------------------------------------------------------


def has_unknown_encoding(member: zipfile.ZipInfo) -> bool:
    """Return whether an entry's name has no declared encoding. zipfile then decodes the name as cp437."""
    return not (member.flag_bits & UTF_8_FLAG or member.filename.isascii()) and member.filename == member.orig_filename


def _label_entries(members: list[zipfile.ZipInfo], encoding: str, labels: dict[str, int]) -> LabelledEntries:
    """Decode the names of the picture entries and label them. The label is None if the folder matches no class."""
    entries: LabelledEntries = []
    for member in members:
        name = member.filename
        if has_unknown_encoding(member):
            name = name.encode("cp437").decode(encoding, "replace")  # restores the bytes, which are all in cp437
        name = normalised("NFC", name if "/" in name else name.replace("\\", "/"))
        if not name.endswith("/") and not _is_ignored(PurePosixPath(name), labels):
            folder = PurePosixPath(name).parent.name
            entries.append((labels.get(folder, labels.get(folder.casefold())), name, member))
    return entries


def _is_ignored(path: PurePosixPath, labels: dict[str, int]) -> bool:
    """Return whether the name alone shows that a file is not a picture."""
    is_metadata = path.suffix.lower() in METADATA_SUFFIXES or path.name.lower() in METADATA_NAMES
    return is_metadata or any(is_hidden(part) for part in path.parts if part not in labels)


def is_hidden(name: str) -> bool:
    """Return whether a file or folder of this name is hidden, or put there by a system and not by a person."""
    return (name.startswith(".") and name != "..") or name.lower() in IGNORED_NAMES


def _labels_by_folder_name(classes: tuple[str, ...]) -> dict[str, int]:
    """Map folder names to labels. Lower-case forms are included unless they are ambiguous."""
    names = [normalised("NFC", name) for name in classes]
    lowercase = [name.casefold() for name in names]
    labels = {name: label for label, name in enumerate(lowercase) if lowercase.count(name) == 1}
    return labels | {name: label for label, name in enumerate(names)}

"""Identifies picture files by their suffix, or by their content if the suffix is inconclusive."""

import re
from collections.abc import Callable

from gossip.data.sources.account import HIDDEN, NOT_PICTURES
from gossip.errors import DataError

PICTURE_SUFFIXES = {
    ".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".gif", ".bmp", ".webp", ".tif", ".tiff", ".ppm", ".pgm", ".pbm", ".pnm",
    ".avif",
}  # fmt: skip
ARCHIVE_SUFFIXES = (".zip", ".tm", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tbz2", ".tar.xz", ".txz")
# The number of bytes read to identify a file. DICOM's signature comes latest, at bytes 128 to 131.
HEAD_BYTES = 132
PICTURE_SIGNATURE = re.compile(
    rb"\xff\xd8\xff|\x89PNG|GIF8[79]a|BM.{4}\0{4}|RIFF.{4}WEBP|II[*+]\0(?!.{4}CR)|MM\0[*+]|.{4}ftypavi[fs]"
    rb"|P[1-6]\s+(#|\d+\s+\d)",
    re.DOTALL,
)

# Why a file is left out.
RAW = "raw photos; export them as JPEG"
OTHER_FORMATS = "pictures of kinds that cannot be read here; export them as JPEG"
PLACEHOLDERS = "placeholders of files that are in the cloud; download them"
VIDEOS = "videos"
ARCHIVES = "archives beside the pictures; unpack them to use them"
CANNOT_OPEN = "files that cannot be opened"
# Files that are skipped for these reasons may be photos that the user meant to train on.
UNREADABLE_PHOTO_REASONS = (RAW, OTHER_FORMATS, PLACEHOLDERS, CANNOT_OPEN)

# The file suffixes for each reason. A suffix takes precedence over the file's signature, because most raw photos are
# TIFF files, of which Pillow would read only the thumbnail.
SUFFIXES = {
    RAW: "3fr arw cr2 cr3 crw dcr dng erf gpr iiq kdc mef mos mrw nef nrw orf pef raf raw rw2 rwl sr2 srf srw x3f",
    OTHER_FORMATS: "heic heif hif jxl jp2 j2k jxr psd xcf svg eps dcm exr hdr tga pcx qoi fits",
    PLACEHOLDERS: "icloud nextcloud owncloud cloud",
    VIDEOS: "mov mp4 m4v avi mkv webm mts 3gp mpg wmv",
    ARCHIVES: "zip tm tar tgz tbz2 txz rar 7z",
    NOT_PICTURES: "json txt cls xml xmp aae csv thm",  # sidecar files, which are not worth opening
}
SKIP_REASON_BY_SUFFIX = {suffix: reason for reason, suffixes in SUFFIXES.items() for suffix in suffixes.split()}
SIGNATURES = {
    RAW: rb".{4}ftypcrx |FUJIFILMCCD|IIR[OS]|MMOR|IIU\0|II\*\0.{4}CR",
    OTHER_FORMATS: rb".{4}ftyp(he[iv].|m[is]f1)|\xff\x0a|\0\0\0\x0c(JXL |jP  )|8BPS|.{128}DICM",
    PLACEHOLDERS: rb"version https://git-lfs|/annex/objects/",
    VIDEOS: rb".{4}ftyp",
}


def is_picture(name: str) -> bool:
    """Return whether a file name has the suffix of a supported picture format."""
    stem, _, extension = name.rstrip("/").rpartition("/")[2].rpartition(".")
    return bool(stem) and f".{extension.lower()}" in PICTURE_SUFFIXES


def skip_reason(name: str, read: Callable[[str, int], bytes]) -> str:
    """Return the reason to skip a file, or "" if it is a picture.

    Files with a picture suffix are not opened here; invalid ones are caught when they are decoded.

    Args:
        name: The file's name.
        read: Called as `read(name, size)` to get the file's first bytes.
    """
    if is_picture(name):
        return ""
    suffix_reason = SKIP_REASON_BY_SUFFIX.get(name.rpartition(".")[2].lower(), "")
    if suffix_reason in (NOT_PICTURES, PLACEHOLDERS):
        return suffix_reason
    try:
        head = read(name, HEAD_BYTES)
    except DataError:
        return CANNOT_OPEN
    # "II" and "MM" begin a TIFF file. With a suffix such as .nef, it is a raw photo and not a readable picture.
    if PICTURE_SIGNATURE.match(head) and not (suffix_reason and head.startswith((b"II", b"MM"))):
        return ""
    return (
        suffix_reason
        or signature_skip_reason(head)
        or (ARCHIVES if name.lower().endswith(ARCHIVE_SUFFIXES) else NOT_PICTURES)
    )


def signature_skip_reason(head: bytes) -> str:
    """Return the reason to skip a file based on its magic bytes, or "" if they give none."""
    reasons = (reason for reason, signature in SIGNATURES.items() if re.match(signature, head, re.DOTALL))
    return "" if PICTURE_SIGNATURE.match(head) else next(reasons, "")


def hidden_file_reason(name: str) -> str:
    """Return the reason to skip a hidden file. iCloud replaces an offloaded photo with .IMG_1.jpg.icloud."""
    # A name that starts with "._" is a macOS metadata file, not a placeholder.
    return PLACEHOLDERS if name.endswith(".icloud") and "/._" not in f"/{name}" else HIDDEN

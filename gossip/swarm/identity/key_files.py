"""Writes and reads key files: one line with a prefix that names the kind of key, then 32 bytes in hex.

A key file must be readable only by its owner.
"""

import os
from pathlib import Path

from gossip.errors import NetworkError
from gossip.platforms.files import file_permission_advice, open_descriptor
from gossip.util.git_ignore import keep_out_of_git, literal
from gossip.util.text import decode

SECRET_BYTES = 32
# Only this many bytes of a key file are parsed. That is enough even if a mail program has reformatted the key and saved
# it as UTF-16.
KEY_FILE_BYTES_MAX = 1024


def create_secret(path: Path, prefix: str, secret: bytes) -> None:
    """Write `prefix` and `secret` to a new key file with mode 0600, which git ignores.

    Raises:
        FileExistsError: If the file exists.
        NetworkError: If it cannot be created for another reason.
    """
    if not os.path.lexists(path):
        keep_out_of_git(path.parent, literal(path.name))
    try:
        fd = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise
    except OSError as error:
        raise NetworkError(
            f"{path}: cannot create the key file ({error.strerror}); choose a folder you can write to"
        ) from error
    with os.fdopen(fd, "w", encoding="ascii", newline="") as file:
        file.write(f"{prefix}{secret.hex()}\n")


def read_secret(path: Path, prefix: str, expected: str) -> bytes:
    """Return the 32-byte secret in a key file.

    Args:
        path: The file.
        prefix: The text that the file must begin with.
        expected: The end of the error message: what the file should be, and what to do if it is not.

    Raises:
        NetworkError: If the file is unreadable, invalid, or readable by other users.
    """
    try:
        text = _letters_and_digits(decode(path.read_bytes()[:KEY_FILE_BYTES_MAX]))
        secret = bytes.fromhex(text.removeprefix(_letters_and_digits(prefix)))
    except OSError as error:
        raise NetworkError(
            f"{path}: cannot read the key file ({error.strerror}); give its owner read access"
        ) from error
    except ValueError:
        secret = b""
        text = ""
    if len(secret) != SECRET_BYTES or not text.startswith(_letters_and_digits(prefix)):
        raise NetworkError(f"{path}: not {expected}")
    if advice := file_permission_advice(path):
        raise NetworkError(f"{path}: other users can read this secret key; {advice}")
    return secret


def _letters_and_digits(text: str) -> str:
    """Keep only letters and digits, in lower case. This drops the line breaks and quotes that mail programs add."""
    return "".join(filter(str.isalnum, text)).lower()

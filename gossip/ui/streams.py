"""Makes standard output and error accept any text, and keeps their errors from ending a run.

Either stream may use ASCII or a legacy code page, be a pipe without a reader, or be a file on a full disk. The `gossip`
command calls `prepare` before anything else. This module imports only the standard library, to keep start-up fast.
"""

import codecs
import contextlib
import errno
import io
import os
import signal
import sys
import unicodedata
from typing import Any

from gossip.platforms import IS_WINDOWS
from gossip.platforms.pipes import is_broken_pipe, redirect_to_null

# Replacements for characters that gossip and rich print, each of the same width, so that tables stay aligned.
_ASCII_LOOKALIKES = dict(zip("·…±×–—‘’“”", "..~x--''\"\"", strict=True))
_ERROR_HANDLER_NAME = "gossip_plain"
_ASCII_ALIAS = "gossip_ascii"


class _Output(io.FileIO):
    """An output stream on which a failed write ends the command, unless the command is training.

    Training commands are recognised by their custom SIGINT handler. They keep running, and their output is lost. This
    matters for `gossip node ... | tee log`: Ctrl-C also ends `tee`, while the node still has to save its model.
    """

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            is_training = signal.getsignal(signal.SIGINT) not in (
                signal.SIG_DFL,
                signal.SIG_IGN,
                signal.default_int_handler,
            )
            # Discard all later output, except for a full disk during a run, where space may be freed.
            if is_broken_pipe(error) or not is_training:
                redirect_to_null(self.fileno())
            if is_training:
                return len(data)
            if is_broken_pipe(error):
                raise BrokenPipeError(errno.EPIPE, "Broken pipe") from None  # click and rich then end without a message
            from gossip.errors import GossipError

            raise GossipError(f"cannot write the output ({error.strerror})") from error


def prepare() -> None:
    """Wrap standard output and error so that any text can be printed.

    Characters that a stream cannot encode are replaced by ASCII look-alikes or escape sequences.
    """
    codecs.register_error(_ERROR_HANDLER_NAME, _replacement)
    codecs.register(_find_ascii_alias)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        with contextlib.suppress(AttributeError, OSError, ValueError):  # the stream is closed, or has no file
            if IS_WINDOWS and stream.isatty():  # only Python's own stream writes Unicode to a console
                stream.reconfigure(errors=_ERROR_HANDLER_NAME)
                continue
            if IS_WINDOWS and not os.environ.get("PYTHONIOENCODING"):  # legacy code pages cannot encode all names
                stream.reconfigure(encoding="utf-8")
            output = io.BufferedWriter(_Output(stream.fileno(), "w", closefd=False))
            is_ascii = codecs.lookup(stream.encoding).name == "ascii"
            encoding = _ASCII_ALIAS if is_ascii else stream.encoding
            # Line buffering leaves nothing to write when Python exits, where an error would print a traceback.
            setattr(sys, name, io.TextIOWrapper(output, encoding, _ERROR_HANDLER_NAME, line_buffering=True))
    if isinstance(sys.stdin, io.TextIOWrapper):
        # Users paste join tickets into standard input, and the surrounding text may have any encoding.
        sys.stdin.reconfigure(errors="replace")
    if os.environ.get("COLUMNS") == "0":  # some terminals and programs use 0 for an unknown width
        del os.environ["COLUMNS"]
    if os.environ.get("TERM", "").lower() in ("dumb", "unknown") and "COLUMNS" in os.environ:
        os.environ.setdefault("LINES", "25")  # on such a terminal rich uses COLUMNS only if LINES is set, too


def printable(text: str) -> str:
    """Make untrusted text safe to print by replacing control characters with question marks."""
    return "".join(
        "?" if unicodedata.category(character) in ("Cc", "Cs") and character not in "\n\t" else character
        for character in text
    )


def _replacement(error: UnicodeError) -> tuple[str, int]:
    """Replace characters that cannot be encoded. This is a handler for `codecs.register_error`."""
    assert isinstance(error, UnicodeEncodeError)
    characters = error.object[error.start : error.end]
    return "".join(_ASCII_LOOKALIKES.get(character) or ascii(character)[1:-1] for character in characters), error.end


def _find_ascii_alias(name: str) -> codecs.CodecInfo | None:
    """Provide the ASCII codec under an alias. click treats "ascii" as a misconfiguration and writes UTF-8."""
    if name != _ASCII_ALIAS:
        return None
    codec = codecs.lookup("ascii")
    return codecs.CodecInfo(
        codec.encode,
        codec.decode,
        incrementalencoder=codec.incrementalencoder,
        incrementaldecoder=codec.incrementaldecoder,
        name=_ASCII_ALIAS,
    )

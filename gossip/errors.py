"""The exceptions of this package. Each class says who can solve the problem."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from gossip.platforms.files import path_advice

__all__ = [
    "DataError",
    "DataWarning",
    "GossipError",
    "InvariantError",
    "MissingExtraError",
    "NetworkError",
    "PeerError",
    "RunIsFinishedError",
    "SpecError",
    "cause",
]

TEXT_CHARS_MAX = 2_000
KEPT_CHARS_PER_END = 500  # characters kept at each end of a message that is longer than TEXT_CHARS_MAX


class GossipError(Exception):
    """Base of every error this package raises on purpose; its text is one line for the user."""

    exit_status = 1

    def __str__(self) -> str:
        """Return the message on one line. A very long message is shortened by omitting its middle."""
        text = super().__str__()
        if len(text) > TEXT_CHARS_MAX:
            text = f"{text[:KEPT_CHARS_PER_END]} ... {text[-KEPT_CHARS_PER_END:]}"
        return " ".join(text.strip().splitlines())


class SpecError(GossipError):
    """The experiment file, a recipe or a command-line option is wrong: the user can fix it."""


class RunIsFinishedError(SpecError):
    """The run is over already. The exit status tells a supervisor such as systemd not to start the node again."""

    exit_status = 3


class MissingExtraError(GossipError):
    """An optional package is not installed: the user can install it."""


class DataError(GossipError):
    """Training data is missing or does not match its description: the user can download or repair it."""


class DataWarning(UserWarning):
    """Input rows differ from the training data, so predictions may be wrong: the user can check them."""


class NetworkError(GossipError):
    """A port, address, key file or ticket (the secret for joining a swarm) does not work: the user can fix it."""


class PeerError(GossipError):
    """A peer violated the protocol. The node drops the message, counts the error by `code`, and continues."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(f"{code}: {text}")
        self.code = code


class InvariantError(GossipError):
    """A bug: this program broke one of its own rules. The node stops, and its history is shown."""


def cause(error: Exception) -> str:
    """Describe the cause of `error` for the user. Omit the errno and the path, since the caller adds the path."""
    advice = path_advice(str(error.filename)) if isinstance(error, OSError) and error.filename else ""
    return advice or getattr(error, "strerror", None) or str(error)


@contextmanager
def writing_to(path: Path | str, remedy: str) -> Iterator[None]:
    """Turn an OSError in the block into a SpecError that names the path, the cause and what the user can do."""
    try:
        yield
    except OSError as error:
        raise SpecError(f"{path}: cannot be written ({cause(error)}); {remedy}") from error

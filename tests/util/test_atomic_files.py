"""Tests concurrent atomic writes. tests/node/test_observe.py and tests/node/test_checkpoint.py cover disk failures."""

from collections.abc import Iterator
from pathlib import Path

from gossip.util.atomic_files import is_temporary, write_atomically, write_parts_atomically


def test_two_writers_with_one_process_id_do_not_share_a_temporary_file(tmp_path: Path) -> None:
    """Containers that share a folder often have the same process id. The writer that finishes last wins."""
    path = tmp_path / "file"

    def interrupted_parts() -> Iterator[bytes]:
        yield b"first "
        write_atomically(path, b"second writer", durable=False)
        assert path.read_bytes() == b"second writer"
        assert sorted(map(is_temporary, tmp_path.iterdir())) == [False, True], (
            "clean-up must recognise the partial file"
        )
        yield b"writer"

    write_parts_atomically(path, interrupted_parts())
    assert path.read_bytes() == b"first writer" and list(tmp_path.iterdir()) == [path]

"""Tests reading text files as editors, shells and email programs save them."""

from pathlib import Path

import pytest

from gossip.apps.sweep.sweep_file import read_sweep
from gossip.builtin.spec import load
from gossip.errors import NetworkError, SpecError
from gossip.node.swarmfile import NAME, SwarmFile, read_swarm_file, write_swarm_file
from gossip.swarm.identity.key_files import create_secret, read_secret
from gossip.util.strict_json import parse_json
from gossip.util.text import decode, normalised
from gossip.util.toml import parse_toml, toml_key, toml_value

SPEC = """\
name = "test"
[data]
recipe = "glyphs"    # läuft
[model]
preset = "mlp"
[train]
samples = 1000
batch = 32
learning_rate = 0.03
"""
SWEEP = """\
spec = "test.toml"
[grid]
train.learning_rate = [0.03, 0.1]
"""
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_experiment_and_sweep_load_in_every_encoding(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "plain.toml").write_text(SPEC, encoding="utf-8")
    (tmp_path / "test.toml").write_bytes(SPEC.encode(encoding))
    assert load(tmp_path / "test.toml").hash == load(tmp_path / "plain.toml").hash
    for text in (SWEEP, SWEEP.replace("\n", "\r\n"), SWEEP.replace("\n", "\r")):
        (tmp_path / "sweep.toml").write_bytes(text.encode(encoding))
        points = read_sweep(tmp_path / "sweep.toml", (), {}).points
        assert [point["train.learning_rate"] for point in points] == [0.03, 0.1]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("0.03", "0,03", "line 9, column 18): 'learning_rate = 0,03'"),
        ('"mlp"', "mlp", "line 5, column 10): 'preset = mlp'"),
        ("0.03\n", "[0.03\n", "end of document): 'learning_rate = [0.03'"),
        ('"mlp"', "“mlp”", "'preset = “mlp”' has a left double quotation mark; retype it"),
        ('"mlp"', '"mlp”', "has a right double quotation mark"),
        ("batch =", "batch\u00a0=", "has a no-break space"),
        ("batch", "\u200bbatch", "has a zero width space"),
        ("0.03", "3e\u22122", "has a minus sign"),
    ],
)
def test_toml_error_shows_the_line_and_names_a_lookalike(tmp_path: Path, old: str, new: str, expected: str) -> None:
    path = tmp_path / "test.toml"
    path.write_text(SPEC.replace(old, new), encoding="utf-8")
    with pytest.raises(SpecError, match=r"test\.toml: not valid TOML") as raised:
        load(path)
    assert expected in str(raised.value)


def test_written_toml_is_read_back() -> None:
    """Titles and class names may hold any character. TOML 1.1 has escapes that tomllib rejects."""
    text = "".join(map(chr, range(256))) + "\\e“😀"
    for value in (text, [1, 1e-7, True], {text: [text], "a.b": {"": 2.5}}, [{"a": [{"b": 1}]}, {}]):
        assert parse_toml(f"{toml_key(text)} = {toml_value(value)}") == {text: value}


def test_unsupported_encoding_error_names_the_line(tmp_path: Path) -> None:
    """Guessing the encoding would sometimes corrupt the text silently."""
    path = tmp_path / "test.toml"
    path.write_bytes(SPEC.encode("latin-1"))
    with pytest.raises(SpecError, match=r"test\.toml: .*line 3 is not in UTF-8; save the file as UTF-8"):
        load(path)
    with pytest.raises(ValueError, match="line 9 is not in UTF-16"):
        decode(SPEC.strip().encode("utf-16")[:-1])
    with pytest.raises(ValueError, match="line 3 is not in UTF-8"):
        decode(b"\xef\xbb\xbf" + SPEC.encode("latin-1"))


KEY_FILE_PREFIX = "gossip test key 1 "
SECRET = bytes(range(32))


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_key_file_survives_email_formatting(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "test.key"
    create_secret(path, KEY_FILE_PREFIX, SECRET)
    text = path.read_text(encoding="utf-8").strip()
    spaced = text.replace(" ", "\u00a0")
    for pasted in (text, f"  {text}\r\n\r\n", f"> {text[:40]}\r\n> {text[40:]}\r\n", f"“{text}”", text.upper(), spaced):
        path.write_bytes(pasted.encode(encoding, errors="replace"))
        assert read_secret(path, KEY_FILE_PREFIX, "a key") == SECRET
    for damaged in (text[:-1], text + "0", text.replace("test", "rest"), text[len(KEY_FILE_PREFIX) :], ""):
        path.write_bytes(damaged.encode(encoding))
        with pytest.raises(NetworkError, match=r"test\.key: not a key"):
            read_secret(path, KEY_FILE_PREFIX, "a key")


def test_swarm_file_loads_in_every_encoding(tmp_path: Path) -> None:
    content = SwarmFile(swarm_id="00" * 8, swarm_key="11" * 32, spec_hash="22" * 8, key="33" * 32)
    write_swarm_file(tmp_path, content)
    text = (tmp_path / NAME).read_text(encoding="utf-8")
    for encoding in ENCODINGS:
        (tmp_path / NAME).write_bytes(text.replace("\n", "\r\n").encode(encoding))
        assert read_swarm_file(tmp_path) == content


def test_excessive_nesting_is_rejected() -> None:
    """Deep nesting overflows Python's stack."""
    for text in (f"a = {'[' * 5_000}", f"a = {'{b=' * 5_000}"):
        with pytest.raises(ValueError, match="nest too deeply"):
            parse_toml(text)
    for text in ("[" * 100_000, '{"a":' * 100_000):
        with pytest.raises(ValueError, match="nest too deeply"):
            parse_json(text)


def test_normalising_drops_only_excessive_accents() -> None:
    """Very long runs of combining marks are dropped, because unicodedata takes 11 s to normalise 64,000 of them."""
    assert normalised("NFC", "e\u0301" + "x" * 99) == "\u00e9" + "x" * 99
    assert normalised("NFC", "a" + "\u0301\u0316" * 60_000 + "b") == "ab"


def test_long_error_message_is_shortened_to_one_line() -> None:
    """The end of the message is kept, because it says what was expected."""
    text = str(SpecError(f"a.toml: seed = '{'x' * 100_000}':\nexpected a whole number"))
    assert text.startswith("a.toml: seed = 'xx") and text.endswith("x': expected a whole number")
    assert len(text) < 1_100 and "\n" not in text

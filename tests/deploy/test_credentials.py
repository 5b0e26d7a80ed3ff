"""Tests that credentials in a user's project stay on the user's machine. All tokens here are random text."""

import base64
import random
import shutil
import string
import textwrap
from pathlib import Path

import pytest

from gossip.deploy.ssh.credentials import holds_credentials
from gossip.deploy.ssh.deployment import Options, StateFolder
from gossip.deploy.ssh.program import Program
from gossip.deploy.ssh.project import find_project
from gossip.deploy.ssh.shipment import Shipment
from gossip.errors import SpecError
from gossip.swarm.net.tickets import Ticket

needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
TICKET = Ticket(b"s" * 8, b"t" * 8, b"k" * 32, 2_000_000_000, (("127.0.0.1:7700", b"p" * 32),)).text()


def letters(count: int, alphabet: str = string.ascii_letters) -> str:
    return "".join(random.Random(count).choices(alphabet, k=count))


@pytest.mark.parametrize(
    "name",
    ["bo_accessKeys.csv", "client_secret_12-ab.apps.json", "rclone.conf", "Passwords.txt", "ticket", "rootkey (1).csv"],
)
def test_credential_is_known_by_its_name(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text("word")
    assert holds_credentials(tmp_path / name)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        f"login(token='hf_{letters(34)}')",
        f"id,secret\nAKIA{letters(16, string.ascii_uppercase)},x",
        f'"source": "import os\\nghp_{letters(36)}"',
        f"export WANDB_API_KEY={letters(40, '0123456789abcdef')}",
        f"key: sk-proj-{letters(80)}",
        "loss 0.1\n" * 10_000 + f"gossip run --join {TICKET} -- python train.py\n",
        textwrap.fill(TICKET, 60),
    ],
    ids=["Hugging Face", "Amazon", "notebook", "W&B", "language model", "ticket in a log", "wrapped ticket"],
)
def test_credential_is_known_by_its_format(text: str, encoding: str, tmp_path: Path) -> None:
    (tmp_path / "notes").write_text(text, encoding=encoding)
    assert holds_credentials(tmp_path / "notes")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("tickets.csv", "subject,label\n"),
        ("password.py", "import getpass\n"),
        ("token.txt", "word\n" * 10_000),
        ("README.md", f"export HF_TOKEN=hf_{'x' * 34}; AKIAIOSFODNN7EXAMPLE; risk-{letters(48)}"),
        ("proteins.fasta", "AE" + letters(400, "ACDEFGHIKLMNPQRSTVWY")),
        ("plots.ipynb", base64.b64encode(random.Random(0).randbytes(1_000_000)).decode()),
    ],
    ids=lambda value: value[:14],
)
def test_ordinary_file_is_no_credential(name: str, text: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(text)
    assert not holds_credentials(tmp_path / name)


@needs_git
def test_every_credential_is_listed_and_only_its_own_name_sends_it(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    names = [f"data/{number}.log" for number in range(9)]
    for name in names:
        (tmp_path / name).write_text(TICKET)
    (tmp_path / "data/rows.csv").touch()
    project = find_project(Program(command=("true",), folder=str(tmp_path), included=("data", names[0])))
    assert sorted(project.files) == [names[0], "data/rows.csv"]
    lines = list(project.summary())
    assert f"not sent (credentials): {', '.join(names[1:])}" in lines and lines[-1].endswith(f"them: {names[0]}")


@needs_git
def test_requirements_with_a_token_are_refused_rather_than_left_out(tmp_path: Path) -> None:
    """Otherwise machines would be rented, and nothing installed on them."""
    (tmp_path / "requirements.txt").write_text(f"git+https://ghp_{letters(36)}@example.org/lab/models")
    with pytest.raises(SpecError, match=r"--include requirements\.txt"):
        Shipment(Program(command=("true",), folder=str(tmp_path)), Options(), StateFolder(tmp_path / "state", "a"))

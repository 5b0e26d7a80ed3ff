"""Recognises files that hold credentials, by their names and by the formats of well-known tokens.

No such list is complete: a password in a configuration file looks like any other word.
"""

import codecs
import re
from pathlib import Path

from gossip.errors import NetworkError
from gossip.swarm.net.tickets import parse_ticket

NAMES = re.compile(
    r".*\.(key|pem|p8|p12|pfx|ppk|jks|keystore|keytab|kdbx|ovpn|member|env|ticket|token|tfstate|kubeconfig)"
    r"|id_(rsa|dsa|ecdsa|ed25519)(_.*)?|kaggle\.json|rclone\.conf|kubeconfig|_?netrc|pgpass(\.conf)?|s3cfg"
    r"|(client_secret|service[_-]?account).*\.json"
    r"|(.*[ _.-])?(credentials|creds|secrets?|token|ticket|passwords?|passwd|(api|access|secret|root)[_-]?keys?)"
    r"( ?\([0-9]+\))?(\.(json|toml|ya?ml|txt|ini|csv|cfg|conf))?",  # a browser numbers a second download
    re.IGNORECASE,
)
NAMED_BYTES_MAX = 20_000  # a larger file with such a name is more likely data, such as a vocabulary
SEARCHED_BYTES_MAX = 2_000_000  # of each text file; the rest of a data set would only cost time
# Each pattern begins with fixed text, which `re` finds far faster than one pattern with alternatives.
TOKENS = tuple(
    re.compile(pattern)
    for pattern in (
        r"A[KS]IA[A-Z2-7]{16}\b",  # Amazon
        r"AIza[\w-]{35}(?![\w+/-])",  # Google
        r"GOCSPX-[\w-]{28}",
        r"ya29\.[\w-]{50,}",
        r"AccountKey=[A-Za-z0-9+/]{86}==",  # Azure
        r"hf_[A-Za-z0-9]{34}\b",  # Hugging Face
        r"gh[opsur]_[A-Za-z0-9]{36}\b",  # GitHub
        r"github_pat_\w{82}",
        r"glpat-[\w-]{20,}",  # GitLab
        r"sk-(?:(?:proj|svcacct|admin|ant|or)-[\w-]{40,}|[A-Za-z0-9]{48}\b)",  # providers of language models
        r"xox[abeprs]-[0-9]+-[\w-]{20,}",  # Slack
        r"pypi-AgE[\w-]{50,}",
        r"KGAT_[0-9a-f]{32}",  # Kaggle
        r"wandb_v1_\w{40,}",  # Weights & Biases
        r"WANDB_API_KEY\W{1,8}[0-9a-f]{40}\b",
        r"wandb\.login\((?:key ?= ?)?\W{1,2}[0-9a-f]{40}\b",
    )
)
PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----(\s|\\[rn])+([A-Za-z0-9+/]{20}|Proc-Type:)")
TICKET = re.compile(r"A[E-L][A-Z2-7]{140,}")  # base32, with the version in its first byte
DISTINCT_CHARACTERS_MIN = 7  # in a token's last 16; fewer means a placeholder, such as hf_xxxx


def holds_credentials(path: Path) -> bool:
    """Return whether a file's name or text shows that it holds a credential. Raises OSError."""
    if NAMES.fullmatch(path.name) and path.stat().st_size <= NAMED_BYTES_MAX:
        return True
    text = _read_text(path)
    if PRIVATE_KEY.search(text) or any(_is_token(match) for pattern in TOKENS for match in pattern.finditer(text)):
        return True
    # The whole text is tried too, because an email wraps a ticket over several lines.
    return any(map(_is_ticket, (text, *TICKET.findall(text))))


def _read_text(path: Path) -> str:
    """Return the beginning of a text file, or "" for a binary one."""
    with path.open("rb") as file:
        start = file.read(1_024)
        is_utf16 = start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # as PowerShell's > writes it
        if b"\0" in start and not is_utf16:
            return ""
        return (start + file.read(SEARCHED_BYTES_MAX)).decode("utf-16" if is_utf16 else "latin-1", errors="replace")


def _is_token(match: re.Match[str]) -> bool:
    """Return False for a manual's example, and for a part of a longer word, such as a picture in base64."""
    before = match.string[max(0, match.start() - 2) : match.start()]
    is_inside_word = before[-1:].isalnum() and before != "\\n"
    return not is_inside_word and "EXAMPLE" not in match[0] and len(set(match[0][-16:])) >= DISTINCT_CHARACTERS_MIN


def _is_ticket(text: str) -> bool:
    try:
        parse_ticket(text)
    except NetworkError:
        return False
    return True

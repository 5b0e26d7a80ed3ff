"""Masks the passwords and tokens in a command, before it is shown to others or stored."""

import re
from collections.abc import Mapping, Sequence
from itertools import pairwise

from gossip.platforms import shell

# The end of a name whose value is secret, in lower case with underscores.
SECRET_NAME = re.compile(
    r"(token|secret|password|passwd|passphrase|credentials?|ticket|(^|_)(auth|pwd|pass)|^key"
    r"|(api|access|account|secret|private|auth|license|hf|hub|wandb|comet|neptune|openai)_?key(_id)?)$"
)
# Names that end like those, but describe a vocabulary or a computation.
HARMLESS_NAME = re.compile(
    r"(^|_)((bos|eos|pad|unk|sep|cls|mask|start|end|stop|special|per|image|placeholder|initializer|class|instance)_token"
    r"|(single|one|two|multi|first|second|forward|backward|low|high|band)_pass)$"
)
# Tokens of Hugging Face, GitHub, GitLab, W&B, OpenAI and AWS, and gossip's tickets.
KNOWN_TOKEN = re.compile(
    r"\b((hf|gh[pousr])_[A-Za-z0-9]{30,}|(github_pat_|glpat-|wandb_v1_|sk-)[\w-]{20,}|A[KS]IA[A-Z0-9]{16}"
    r"|[A-Z2-7]{140,})\b"
)
URL_PASSWORD = re.compile(r"(://[^/\s:@]*:)[^/\s]+@")
VALUE = r"""('[^']*'|"[^"]*"|[^\s&;|,'"?]+)"""
# Names with values inside one argument, such as a script, a URL or JSON. The groups are: all before the value, the
# name, and the value.
NAMED_VALUES = (
    re.compile(rf"((?<!\S)(--?[\w.-]+) +)(?!-){VALUE}"),
    re.compile(rf"((?<![\w.-])([\w.-]+)=){VALUE}"),
    re.compile(r'("([\w.-]+)": ?")([^"]+)'),
)
SECRET_CHARS_MIN = 8  # a shorter value would also be found in harmless text
SWITCH_VALUES = ("true", "false", "none", "null")


def masked_command(command: str) -> str:
    """Return a command with placeholders for its secrets: `--hub_token abc` becomes `--hub_token YOUR_HUB_TOKEN`."""
    try:
        words = shell.split(command)
    except ValueError:  # a quotation mark is open
        return masked_text(command)
    masked = masked_words(words)
    return command if masked == words else shell.join(masked)


def masked_words(words: Sequence[str]) -> list[str]:
    """Return a command's arguments with placeholders for its secrets, also within the script of `sh -c`."""
    return [_masked_word(previous, word) for previous, word in pairwise(["", *words])]


def secret_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a placeholder for the value of each environment variable that holds a secret, such as HF_TOKEN."""
    return {
        value: placeholder
        for name, value in variables.items()
        if len(value) >= SECRET_CHARS_MIN and name != "PWD" and (placeholder := _placeholder(name, value))
    }


def _masked_word(previous: str, word: str) -> str:
    if previous.startswith("-") and not word.startswith("--") and (placeholder := _placeholder(previous, word)):
        return placeholder
    name, _, value = word.partition("=")
    is_script = re.fullmatch(r"-[a-z]*c", previous)
    if value and not is_script and (placeholder := _placeholder(name, value)):
        return f"{name}={placeholder}"
    return masked_text(word)


def masked_text(text: str) -> str:
    """Return a script, or a program's output, with placeholders for its secrets."""
    for pattern in NAMED_VALUES:
        text = pattern.sub(lambda match: match[1] + (_placeholder(match[2], match[3]) or match[3]), text)
    return KNOWN_TOKEN.sub("YOUR_TOKEN", URL_PASSWORD.sub(r"\1YOUR_PASSWORD@", text))


def _placeholder(name: str, value: str) -> str:
    """Return what to show in place of the value of an option or a variable, or "" if it is no secret."""
    if not re.fullmatch(r"[-+]*[\w.-]+", name) or value.lower() in SWITCH_VALUES:
        return ""
    name = re.sub(r"(?<=[a-z])(?=[A-Z])|[-.]", "_", name.lstrip("-+")).lower()
    return f"YOUR_{name.upper()}" if SECRET_NAME.search(name) and not HARMLESS_NAME.search(name) else ""

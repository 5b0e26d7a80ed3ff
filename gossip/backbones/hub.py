"""The Hugging Face hub: its environment variables, the layout of its cache, and the download of one file.

The variables mean what they mean to the package huggingface_hub:
https://huggingface.co/docs/huggingface_hub/package_reference/environment_variables. No token is sent, because all
backbones are public, and nothing is written to the hub's cache.
"""

from __future__ import annotations

import http.client
import os
import re
import threading
import urllib.request
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from gossip.backbones.catalog import Backbone
from gossip.data.download import NETWORK_TIMEOUT_S, WAIT, DownloadError, Progress, download
from gossip.data.recipes import RecipeFile
from gossip.util.web import WebClient

FILE = "model.safetensors"
PUBLIC_HUB = "https://huggingface.co"
TRUE = ("1", "ON", "YES", "TRUE")  # in any case; every other value is false
# Variables that name a cache. The last three are those of older versions of huggingface_hub and transformers.
CACHES = ("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "TRANSFORMERS_CACHE", "PYTORCH_TRANSFORMERS_CACHE")
ANSWER_TIMEOUT_S = 8.0  # for the hub's first answer; a resolver takes 5 s to give up on its first name server
READ_TIMEOUT_S_MAX = 3600.0


def switched_off_by() -> str:
    """The variable that forbids requests to the hub; "" if none does."""
    name = "HF_HUB_OFFLINE" if os.environ.get("HF_HUB_OFFLINE") else "TRANSFORMERS_OFFLINE"
    return name if os.environ.get(name, "").upper() in TRUE else ""


def endpoint() -> str:
    """The URL of the hub or its mirror, without a final slash; "" if HF_ENDPOINT is not such a URL."""
    text = os.environ.get("HF_ENDPOINT", "").strip().rstrip("/") or PUBLIC_HUB
    is_url = re.fullmatch(r"https?://([\w.-]+|\[[0-9a-f:.]+\])(:\d{1,5})?(/\S*)?", text, re.IGNORECASE | re.ASCII)
    with suppress(ValueError):  # a malformed IPv6 address, or a port above 65535
        if is_url and urlsplit(text).port != 0:
            return text
    return ""


def url_of(backbone: Backbone, hub: str = PUBLIC_HUB, revision: str = "") -> str:
    """Of the file with the weights, by default in the pinned revision."""
    return f"{hub}/{backbone.repository}/resolve/{revision or backbone.revision}/{FILE}"


def cache_folders() -> list[Path]:
    """The caches that the environment names, also those that another variable overrides; else the default one."""
    homes = (("HF_HOME", "hub"), ("XDG_CACHE_HOME", "huggingface/hub"))
    texts = [os.environ[name] for name in CACHES if os.environ.get(name)]
    texts += [f"{os.environ[name]}/{below}" for name, below in homes if os.environ.get(name)]
    folders = []
    for text in texts or ["~/.cache/huggingface/hub"]:
        with suppress(RuntimeError):  # the user has no home folder
            folders.append(Path(os.path.expandvars(text)).expanduser())
    return folders


def files_in(folder: Path, backbone: Backbone) -> list[Path]:
    """Paths that may have the weights, in a cache or in one repository's folder of a cache. Not all of them exist.

    A blob is named by its SHA-256. Snapshots are links to blobs, or copies where a file system has no links.
    """
    found = []
    for repository in (folder / f"models--{backbone.repository.replace('/', '--')}", folder):
        found.append(repository / "blobs" / backbone.sha256)
        with suppress(OSError):
            found += [snapshot / FILE for snapshot in sorted((repository / "snapshots").iterdir())]
    return found


def wait_for_answer(hub: str) -> None:
    """Raises DownloadError if the hub is silent for ANSWER_TIMEOUT_S. Any other problem is left to the download.

    Behind a firewall that drops packets, a download would wait for each of the hub's addresses in turn, for minutes.
    The request runs in a thread, because a socket's timeout covers neither all addresses nor the lookup of the name.
    """
    web = WebClient()

    def ask() -> None:
        request = urllib.request.Request(f"{hub}/", headers={"User-Agent": "gossip-sgd"}, method="HEAD")
        with suppress(OSError, ValueError, http.client.HTTPException):
            web.open(request, 2 * ANSWER_TIMEOUT_S).close()

    thread = threading.Thread(target=ask, name="hub", daemon=True)
    thread.start()
    thread.join(ANSWER_TIMEOUT_S)
    if thread.is_alive():
        silence = f"{urlsplit(hub).hostname}: no answer in {ANSWER_TIMEOUT_S:.0f} s{web.proxy_note}"
        raise DownloadError(silence, "unreachable")


def download_weights(backbone: Backbone, hub: str, part: Path, goal: Path, report: Progress) -> bytes:
    """The verified content of the file; part, goal: as for `download`. Raises DownloadError.

    Some mirrors have only the branch main. That is as good as the pinned revision if the checksum is the same.
    """

    def of(revision: str) -> bytes:
        urls = (url_of(backbone, hub, revision),)
        file = RecipeFile(role="manifest", name=backbone.name, bytes=backbone.bytes, sha256=backbone.sha256, urls=urls)
        return download(file, part, report, WAIT, goal=goal, timeout_s=_read_timeout_s())

    try:
        return of(backbone.revision)
    except DownloadError as error:
        if error.failure != "refused":
            raise
    return of("main")


def _read_timeout_s() -> float:
    """HF_HUB_DOWNLOAD_TIMEOUT can raise it, for a mirror that fetches the whole file before it answers."""
    text = os.environ.get("HF_HUB_DOWNLOAD_TIMEOUT", "")
    return min(max(float(text) if text.isdecimal() else 0.0, NETWORK_TIMEOUT_S), READ_TIMEOUT_S_MAX)

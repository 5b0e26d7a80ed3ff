"""Downloads a backbone's weights with huggingface_hub, explains its errors, and looks into its cache.

The package is imported only if gossip's own cache lacks the weights. Its environment variables apply:
https://huggingface.co/docs/huggingface_hub/package_reference/environment_variables.
"""

import os
import re
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import proxy_bypass

from gossip.builtin.backbones.catalog import Backbone
from gossip.errors import DataError, cause
from gossip.util.web import error_chain, proxy_for

FILE = "model.safetensors"
PUBLIC_HUB = "https://huggingface.co"
TRUE_VALUES = ("1", "ON", "YES", "TRUE")  # case-insensitive; every other value is false
# Overrides of huggingface_hub's constants during our downloads, for which it has no arguments. Its Xet client writes to
# the home folder, which may be read-only for a service.
SETTINGS = {"HF_HUB_DISABLE_TELEMETRY": True, "HF_HUB_DISABLE_XET": True}
TIMEOUTS = ("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT")
LONGEST_TIMEOUT = 86_400  # seconds; people set huge values to mean "for ever", and epoll refuses over 24 days


class HubError(DataError):
    """A download has failed.

    Attributes:
        reason: A clause such as "huggingface.co cannot be reached".
        remedy: What the user should do.
    """

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(reason, remedy)
        self.reason = reason
        self.remedy = remedy


def endpoint() -> str:
    """Return the hub's or mirror's URL without a final slash. Raises HubError in offline mode, or if malformed."""
    offline_variable = "HF_HUB_OFFLINE" if os.environ.get("HF_HUB_OFFLINE") else "TRANSFORMERS_OFFLINE"
    if os.environ.get(offline_variable, "").upper() in TRUE_VALUES:
        raise HubError(f"{offline_variable} is set", f"unset {offline_variable}")
    text = os.environ.get("HF_ENDPOINT", "").strip().rstrip("/") or PUBLIC_HUB
    is_url = re.fullmatch(r"https?://([\w.-]+|\[[0-9a-f:.]+\])(:\d{1,5})?(/\S*)?", text, re.IGNORECASE | re.ASCII)
    with suppress(ValueError):  # a malformed IPv6 address, or a port above 65535
        if is_url and urlsplit(text).port != 0:
            return text
    raise HubError("HF_ENDPOINT is malformed", "set it to https://HOST[:PORT][/PATH]")


def weights_url(backbone: Backbone, hub: str = PUBLIC_HUB) -> str:
    """Return the URL of a backbone's weights at the pinned revision."""
    return f"{hub}/{backbone.repository}/resolve/{backbone.revision}/{FILE}"


def cached_files(backbone: Backbone) -> list[Path]:
    """Return the files that the user's Hugging Face cache has for the pinned revision and for the branch main."""
    from huggingface_hub import try_to_load_from_cache

    paths = []
    for revision in (backbone.revision, "main"):
        with suppress(OSError):  # the cache cannot be read
            paths.append(try_to_load_from_cache(backbone.repository, FILE, revision=revision))
    return [Path(path) for path in paths if isinstance(path, str)]


def snapshot_files(folder: Path, backbone: Backbone) -> list[Path]:
    """Return the backbone's files of all revisions in a copy of a cache, or of one repository's folder in it."""
    repositories = (folder / f"models--{backbone.repository.replace('/', '--')}", folder)
    with suppress(OSError):
        return [path for repository in repositories for path in sorted(repository.glob(f"snapshots/*/{FILE}"))]
    return []


def download(backbone: Backbone, hub: str, folder: Path, on_answer: Callable[[], object]) -> Path:
    """Download a backbone's weights. huggingface_hub shows the progress, and retries.

    Args:
        backbone: The backbone to download.
        hub: The hub's URL.
        folder: The destination.
        on_answer: Called once the hub has responded.

    Returns:
        The downloaded file, which is not verified yet.

    Raises:
        HubError: If the download fails.
        OSError: If the file cannot be written.
    """
    # False stops huggingface_hub from sending a stored login token, which these public models do not need.
    token = os.environ.get("HF_TOKEN", "").strip() or False
    try:
        from huggingface_hub import hf_hub_download

        with _temporary_settings():
            revision = _available_revision(backbone, hub, token)
            on_answer()
            # `cache_dir` bypasses the usual cache, where any copy has already failed the checksum.
            path = hf_hub_download(
                backbone.repository,
                FILE,
                revision=revision,
                endpoint=hub,
                token=token,
                local_dir=folder,
                cache_dir=folder,
            )
            return Path(path)
    except Exception as error:  # each major version of huggingface_hub uses another HTTP library's exceptions
        if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError | ConnectionError):
            raise
        raise _to_hub_error(error, hub) from error


@contextmanager
def _temporary_settings() -> Iterator[None]:
    """Apply SETTINGS and LONGEST_TIMEOUT temporarily, because the user's program may use huggingface_hub too."""
    from huggingface_hub import constants

    settings = SETTINGS | {name: min(getattr(constants, name), LONGEST_TIMEOUT) for name in TIMEOUTS}
    original_values = {name: getattr(constants, name, None) for name in settings}
    vars(constants).update(settings)
    try:
        yield
    finally:
        vars(constants).update(original_values)


def _available_revision(backbone: Backbone, hub: str, token: str | bool) -> str:
    """Return the pinned revision, or "main" for a mirror that has only that, which the checksum then has to confirm.

    An unreachable hub raises at once here, whereas a download would retry for minutes.
    """
    from huggingface_hub import constants, get_hf_file_metadata

    try:
        get_hf_file_metadata(weights_url(backbone, hub), token=token, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT)
    except Exception as error:
        if not (status := _error_status(error)):
            raise
        if status in (400, 403, 404):
            return "main"
    return backbone.revision


def _error_status(error: BaseException) -> int:
    return getattr(getattr(error, "response", None), "status_code", 0)


def _to_hub_error(error: BaseException, hub: str) -> HubError:
    """Explain a failed download, and name the host that failed, since the hub redirects to other domains."""
    chain = error_chain(error)
    url = urlsplit(hub)
    for exception in reversed(chain):
        with suppress(AttributeError, RuntimeError):  # the exception has no request
            url = urlsplit(str(exception.request.url))  # type: ignore[attr-defined]
    status = next(filter(None, map(_error_status, chain)), 0)
    type_names = " ".join(type(exception).__name__ for exception in chain)
    detail = next(
        (cause(exception) for exception in chain if isinstance(exception, OSError) and exception.errno), str(chain[-1])
    )
    proxy = "" if proxy_bypass(url.netloc) else proxy_for(url.scheme)
    if isinstance(error, ImportError):
        return HubError(f"a package is missing ({error})", "run pip install huggingface-hub socksio")
    if "Missing dependencies for SOCKS" in str(error):  # from requests, which does not use socksio
        return HubError(f"a package is missing for {proxy or 'a SOCKS proxy'}", "run pip install pysocks")
    if "InvalidURL" in type_names or "proxy URL" in str(error):  # the error's own text may quote a password
        return HubError("a proxy variable is malformed", "set it to http://HOST:PORT or socks5://HOST:PORT")
    host = url.hostname
    access_remedy = "check the connection"
    if host != urlsplit(hub).hostname:
        access_remedy = f"allow {host} in the firewall"
        host = f"{host}, to which {urlsplit(hub).hostname} redirects,"
    if status == 429:
        problem = "limits the rate of requests (HTTP 429)"
        remedy = "try again in five minutes, or set HF_TOKEN"
    elif status == 511 or "FileMetadataError" in type_names:
        problem = "does not answer as a model hub does"
        remedy = "log in to this network, or check HF_ENDPOINT"
    elif status:
        remedies = {401: "check HF_TOKEN", 403: access_remedy, 404: "check HF_ENDPOINT"}
        problem = f"does not send the weights (HTTP {status})"
        remedy = remedies.get(status, "try again later")
    elif "SSLCertVerificationError" in type_names:
        problem = f"has a certificate that this machine does not trust ({detail})"
        remedy = "set SSL_CERT_FILE (REQUESTS_CA_BUNDLE for huggingface-hub 0.x) to your network's certificates"
    elif re.search("Connect(ion)?Error|ProxyError|Timeout", type_names):
        problem = f"cannot be reached ({detail})"
        remedy = access_remedy
    else:
        problem = f"broke off the download ({detail.partition(os.linesep)[0]})"
        remedy = "run the command again"
    proxy_note = f"; the request went through {proxy}" if proxy else ""
    return HubError(f"{host} {problem}{proxy_note}", remedy)

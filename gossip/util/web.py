"""Makes HTTP requests with httpx2, which handles proxies, redirects and certificates, and explains their failures."""

import os
import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

from gossip.errors import cause

if TYPE_CHECKING:
    from httpx2 import Response

THIS_MACHINE = ("localhost", "127.0.0.1", "::1", "0.0.0.0")  # a proxy would take these for its own machine
CONNECTION_BROKE = "the connection broke"


class WebError(Exception):
    """A request has failed, and the same request would fail again. The message is a clause that gives the reason."""


class UnreachableError(WebError):
    """No connection could be made."""


class BrokenConnectionError(WebError):
    """The response was cut off, or did not come in time."""


@contextmanager
def request(url: str, headers: dict[str, str], timeout_s: float, body: bytes | None = None) -> Iterator[Response]:
    """Send a GET, or a POST if there is a body, and yield the response of any status. Its content is not read yet.

    Args:
        url: An http(s) URL. Redirects are followed, but a body never leaves https.
        headers: Additional headers.
        timeout_s: The limit for each connection attempt and each read.
        body: What to post.

    Raises:
        WebError: If the request fails, or reading the response does.
    """
    import httpx2  # here, because few commands need it
    import socksio

    def refuse_plain_post(sent: httpx2.Request) -> None:
        if sent.method == "POST" and httpx2.URL(url).scheme == "https" != sent.url.scheme:
            raise WebError("it redirects to an address without https, where others could read what is sent")

    without_proxy = {f"all://[{host}]" if ":" in host else f"all://{host}": None for host in THIS_MACHINE}
    try:
        client = httpx2.Client(
            headers={"User-Agent": "gossip-sgd"},
            timeout=timeout_s,
            follow_redirects=True,
            event_hooks={"request": [refuse_plain_post]},
            mounts=without_proxy,
            verify=_tls_context(os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR")),
        )
    except ValueError, httpx2.InvalidURL:  # their text may quote a password
        names = " or ".join(name for name in os.environ if re.fullmatch("(https?|all)_proxy", name.lower()))
        raise WebError(
            f"{names or 'the proxy'} is malformed; expected http://HOST:PORT or socks5://HOST:PORT"
        ) from None
    except OSError as error:
        raise WebError(f"the certificates cannot be read ({cause(error)}); check SSL_CERT_FILE") from error
    try:
        with client, client.stream("GET" if body is None else "POST", url, headers=headers, content=body) as response:
            yield response
    except (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.ProxyError, socksio.ProtocolError) as error:
        chain = error_chain(error)
        if refusal := next((inner for inner in chain if isinstance(inner, ssl.SSLCertVerificationError)), None):
            raise WebError(
                f"its certificate is not trusted on this machine ({refusal.verify_message}); if your network has its "
                "own certificates, set SSL_CERT_FILE to them"
            ) from error
        raise UnreachableError(cause(next((inner for inner in chain if isinstance(inner, OSError)), error))) from error
    except (httpx2.NetworkError, httpx2.TimeoutException, httpx2.RemoteProtocolError) as error:
        is_timeout = isinstance(error, httpx2.TimeoutException)
        raise BrokenConnectionError("timed out" if is_timeout else CONNECTION_BROKE) from error
    except (httpx2.HTTPError, httpx2.InvalidURL, UnicodeError) as error:  # UnicodeError: a malformed host name
        raise WebError(cause(error)) from error


@cache
def _tls_context(*settings: str | None) -> ssl.SSLContext:
    """Load the certificates once for each value of the variables that httpx2 reads, since it takes 50 ms."""
    import httpx2

    return httpx2.create_ssl_context()


def error_chain(error: BaseException) -> list[BaseException]:
    """Return an error and its causes, outermost first."""
    chain = [error]
    while (inner := chain[-1].__cause__ or chain[-1].__context__) and inner not in chain:
        chain.append(inner)
    return chain


def proxy_note(url: str) -> str:
    """Return a suffix for an error message that names the proxy for this URL, or "" if there is none."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return ""
    proxy = "" if parts.hostname in THIS_MACHINE or proxy_bypass(parts.netloc) else proxy_for(parts.scheme)
    return proxy and f"; the request went through {proxy}: check it, or add the host to no_proxy"


def proxy_for(scheme: str) -> str:
    """Describe the proxy for "http" or "https" without its credentials, or return "" if none is set."""
    proxies = getproxies()
    if not (proxy := proxies.get(scheme) or proxies.get("all")):
        return ""
    names = [name for name in os.environ if name.lower() in (f"{scheme}_proxy", "all_proxy")]
    source = max((name for name in names if os.environ[name] == proxy), default="the system's settings")
    # Show only a well-formed HOST:PORT, because anything else might be part of a password.
    host = re.fullmatch(r"(?:.*@|\w+://)?((?:[\w.-]+|\[[0-9a-fA-F:.]+\])(?::\d+)?)/?", proxy.strip())
    return f"the proxy {host[1]} (from {source})" if host else f"the proxy in {source}"

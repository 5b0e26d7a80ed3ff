"""Makes HTTP requests through the proxy that the environment names, and says which one that was, for error messages."""

from __future__ import annotations

import ipaddress
import os
import re
import urllib.error
import urllib.request
from http.client import HTTPMessage, HTTPResponse
from typing import IO, Any
from urllib.parse import quote, urlsplit

_HOST_AND_PORT = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+\])(:\d+)?")


class WebClient:
    """urllib, except that this machine is reached without a proxy, and that a POST follows 307 and 308."""

    def __init__(self) -> None:
        self._proxies = _Proxies(_proxies())
        self._opener = urllib.request.build_opener(self._proxies, _Redirects())

    def open(self, request: urllib.request.Request, timeout_s: float) -> HTTPResponse:
        """Raises what `urlopen` raises. timeout_s: for one connect or read."""
        response: HTTPResponse = self._opener.open(request, timeout=timeout_s)
        return response

    @property
    def proxy_note(self) -> str:
        """The end of an error message about the last request; "" if that used no proxy."""
        used = self._proxies.used
        return used and f"; the request went through {used}: check it, or add the host to no_proxy"


def proxy_for(scheme: str) -> str:
    """The proxy for "http" or "https" in words, without its user and password; "" where none is set."""
    proxy = _proxies().get(scheme)
    if not proxy:
        return ""
    names = [name for name in os.environ if name.lower() in (f"{scheme}_proxy", "all_proxy")]
    source = max((name for name in names if os.environ[name] == proxy), default="the system's settings")
    host = _split(proxy)[2]
    return f"the proxy {host} (from {source})" if host else f"the proxy in {source}"


def _proxies() -> dict[str, str]:
    """By scheme. As in curl and huggingface_hub, all_proxy serves a scheme that has none; urllib ignores it."""
    named = urllib.request.getproxies()
    return {scheme: proxy for scheme in ("http", "https") if (proxy := named.get(scheme) or named.get("all"))}


def _split(proxy: str) -> tuple[str, str, str]:
    """(SCHEME://, USER:PASSWORD, HOST:PORT), each "" if missing. A malformed host is "": it may be a password."""
    scheme = re.match(r"(\w+://)?", proxy.strip())
    assert scheme is not None
    credentials, _, rest = scheme.string[scheme.end() :].rpartition("@")
    host = rest.partition("/")[0]
    return scheme[0], credentials, host if _HOST_AND_PORT.fullmatch(host) else ""


def _is_this_machine(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.rstrip(".") == "localhost"
    return address.is_loopback or address.is_unspecified


class _Proxies(urllib.request.ProxyHandler):
    used = ""  # by the last request, in words

    def proxy_open(self, req: urllib.request.Request, proxy: str, type: str) -> Any:
        if req.has_proxy():  # urllib opens a request again where the proxy has another scheme
            return None
        # To a proxy, localhost is the proxy's own machine.
        if _is_this_machine(urlsplit(req.full_url).hostname or "") or urllib.request.proxy_bypass(req.host):
            return None
        self.used = proxy_for(type)
        scheme, credentials, host = _split(proxy)
        if not host:  # urllib's own error would quote the password
            raise urllib.error.URLError("the proxy's address is malformed; expected http://HOST:PORT")
        if scheme.lower().startswith("socks"):
            raise urllib.error.URLError(f"a SOCKS proxy cannot be used for this; set {type}_proxy to http://HOST:PORT")
        return super().proxy_open(req, f"{scheme}{credentials and quote(credentials, safe=':%') + '@'}{host}", type)

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        self.used = ""  # a redirect may lead to a host that has another proxy, or none
        return request

    https_request = http_request


class _Redirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(
        self, req: urllib.request.Request, fp: IO[bytes], code: int, msg: str, headers: HTTPMessage, newurl: str
    ) -> urllib.request.Request | None:
        """307 and 308 ask for the same request at another address (RFC 9110, 15.4); urllib does that only for GET."""
        is_safe = urlsplit(newurl).scheme in ("https", urlsplit(req.full_url).scheme)
        if req.data is not None and code in (307, 308) and is_safe:
            new = urllib.request.Request(newurl, req.data, req.headers)
        else:
            found = super().redirect_request(req, fp, code, msg, headers, newurl)
            if found is None:
                return None
            new = found
        new.remove_header("Proxy-authorization")  # urllib would send it on, also to a host that is reached directly
        return new

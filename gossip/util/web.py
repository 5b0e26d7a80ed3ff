"""An HTTP client that uses the proxy from the environment, and can name that proxy in error messages."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import ssl
import urllib.error
import urllib.request
from http.client import HTTPMessage, HTTPResponse
from typing import IO, Any
from urllib.parse import quote, urlsplit

from gossip import platforms

SYSTEM_CERTIFICATES = "/etc/ssl/cert.pem"  # the root certificates that come with macOS
_UNKNOWN_ISSUER_CODES = (2, 18, 19, 20, 21)  # OpenSSL's X509_V_ERR codes for missing and self-signed issuers
_HOST_AND_PORT = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+\])(:\d+)?")


class WebClient:
    """A urllib opener that bypasses the proxy for localhost, and repeats a POST after a 307 or 308 redirect."""

    def __init__(self) -> None:
        self._proxies = _ProxyHandler(_proxies())
        https = urllib.request.HTTPSHandler(context=_fallback_tls_context())
        self._opener = urllib.request.build_opener(self._proxies, _RedirectHandler(), https)

    def open(self, request: urllib.request.Request, timeout_s: float) -> HTTPResponse:
        """Send a request like `urlopen`, with the same errors. The timeout applies to each connect or read."""
        response: HTTPResponse = self._opener.open(request, timeout=timeout_s)
        return response

    @property
    def proxy_note(self) -> str:
        """A suffix for error messages that names the last request's proxy, or "" if it used none."""
        last_proxy = self._proxies.last_proxy
        return last_proxy and f"; the request went through {last_proxy}: check it, or add the host to no_proxy"


def proxy_for(scheme: str) -> str:
    """Describe the proxy for "http" or "https" without its credentials, or return "" if none is set."""
    proxy = _proxies().get(scheme)
    if not proxy:
        return ""
    names = [name for name in os.environ if name.lower() in (f"{scheme}_proxy", "all_proxy")]
    source = max((name for name in names if os.environ[name] == proxy), default="the system's settings")
    host = _split_proxy_url(proxy)[2]  # HOST:PORT, without the credentials
    return f"the proxy {host} (from {source})" if host else f"the proxy in {source}"


def _fallback_tls_context() -> ssl.SSLContext | None:
    """Return a TLS context with the system's root certificates if Python has none, and otherwise None.

    Python has no root certificates after a default installation with its macOS installer.
    """
    paths = ssl.get_default_verify_paths()
    is_configured = "SSL_CERT_FILE" in os.environ or "SSL_CERT_DIR" in os.environ
    # Skip Windows, where any user could create SYSTEM_CERTIFICATES and so add trusted certificates.
    if platforms.IS_WINDOWS or is_configured or paths.cafile:
        return None
    context = ssl.create_default_context()
    with contextlib.suppress(OSError):
        context.load_verify_locations(SYSTEM_CERTIFICATES)
    return context


def describe_certificate_error(error: ssl.SSLCertVerificationError) -> str:
    """Say why a server's certificate was refused, and what to do if its issuer is unknown."""
    reason = f"its certificate is not trusted on this machine ({error.verify_message})"
    if error.verify_code not in _UNKNOWN_ISSUER_CODES:
        return reason
    script = 'run Python\'s "Install Certificates.command", or ' if platforms.NAME == "macOS" else ""
    return f"{reason}; {script}set SSL_CERT_FILE to your network's certificates"


def _proxies() -> dict[str, str]:
    """Return the proxies by scheme. Unlike urllib, but like curl and huggingface_hub, fall back to all_proxy."""
    configured = urllib.request.getproxies()
    return {scheme: proxy for scheme in ("http", "https") if (proxy := configured.get(scheme) or configured.get("all"))}


def _split_proxy_url(proxy: str) -> tuple[str, str, str]:
    """Split a proxy URL into (SCHEME://, USER:PASSWORD, HOST:PORT), with "" for missing parts.

    A malformed host is also returned as "", because it might be part of a password.
    """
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


class _ProxyHandler(urllib.request.ProxyHandler):
    last_proxy = ""  # a description of the last request's proxy

    def proxy_open(self, req: urllib.request.Request, proxy: str, type: str) -> Any:
        if req.has_proxy():  # urllib reopens the request if the proxy has a different scheme
            return None
        # Bypass the proxy for localhost, which the proxy would resolve to its own machine.
        if _is_this_machine(urlsplit(req.full_url).hostname or "") or urllib.request.proxy_bypass(req.host):
            return None
        self.last_proxy = proxy_for(type)
        scheme, credentials, host = _split_proxy_url(proxy)
        if not host:  # urllib's own error would quote the password
            raise urllib.error.URLError("the proxy's address is malformed; expected http://HOST:PORT")
        if scheme.lower().startswith("socks"):
            raise urllib.error.URLError(f"a SOCKS proxy cannot be used for this; set {type}_proxy to http://HOST:PORT")
        return super().proxy_open(req, f"{scheme}{credentials and quote(credentials, safe=':%') + '@'}{host}", type)

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        self.last_proxy = ""  # a redirect may lead to a host that has another proxy, or none
        return request

    https_request = http_request


class _RedirectHandler(urllib.request.HTTPRedirectHandler):
    def redirect_request(
        self, req: urllib.request.Request, fp: IO[bytes], code: int, msg: str, headers: HTTPMessage, newurl: str
    ) -> urllib.request.Request | None:
        """Follow a redirect. 307 and 308 keep the request's body (RFC 9110, 15.4), which urllib does not support."""
        is_safe = urlsplit(newurl).scheme in ("https", urlsplit(req.full_url).scheme)
        if req.data is not None and code in (307, 308) and is_safe:
            redirected = urllib.request.Request(newurl, req.data, req.headers)
        else:
            default_request = super().redirect_request(req, fp, code, msg, headers, newurl)
            if default_request is None:
                return None
            redirected = default_request
        # urllib would forward the proxy's credentials, even to a host that is reached without the proxy.
        redirected.remove_header("Proxy-authorization")
        return redirected

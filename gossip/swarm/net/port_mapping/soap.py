"""Lists a UPnP router's connection services, and calls their actions (UPnP Device Architecture 1.1, sections 2 and 3).

Requests go only to the gateway, without proxies or redirects. The miniupnpc library is not used, because it can choose
among several services only after running its own discovery, which fetches any URL that any device on the network
announces.
"""

import contextlib
import html
import http.client
import re
from typing import NamedTuple
from urllib.parse import urljoin

from gossip.swarm.net.port_mapping.interface import Gateway, MappingError, NoAnswerError
from gossip.swarm.net.port_mapping.ssdp import is_gateway_url

_TIMEOUT_S = 10.0  # timeout of one connect or read
_ANSWER_BYTES_MAX = 2**18  # largest response to read; a device description is only a few kB
_WAN_SERVICE_TYPE = re.compile(r"urn:[\w.-]+:service:WAN(IP|PPP)Connection:\d", re.ASCII)
# Matches an XML element's name and text. An XML parser is not used, because it would fail on a router's unescaped "&".
_ELEMENT = re.compile(r"<(?:[\w-]++:)?(\w++)[^<>]*+>([^<]*)")
_ENVELOPE = (
    '<?xml version="1.0"?>\r\n<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/" '
    's:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body>{}</s:Body></s:Envelope>\r\n'
)


class RefusedError(MappingError):
    """The router has answered an action with the error `code`."""

    def __init__(self, code: str, description: str) -> None:
        super().__init__(re.sub(r"[^ -~]", "", f"UPnP: error {code} {description}")[:80].strip())
        self.code = code


class Service(NamedTuple):
    """One of the router's connections to the internet."""

    kind: str
    url: str

    def call(self, action: str, **arguments: object) -> dict[str, str]:
        """Call a SOAP action with the arguments in the given order, and return the fields of the response.

        Raises:
            RefusedError: If the router returns an error.
            NoAnswerError: If the router does not respond.
        """
        arguments_xml = "".join(f"<{name}>{value}</{name}>" for name, value in arguments.items())
        body = _ENVELOPE.format(f'<u:{action} xmlns:u="{self.kind}">{arguments_xml}</u:{action}>')
        headers = {"Content-Type": 'text/xml; charset="utf-8"', "SOAPAction": f'"{self.kind}#{action}"'}
        return _fields(_request(self.url, body.encode(), headers))


def services(gateway: Gateway, url: str) -> list[Service]:
    """Return the WAN connection services in the device description at `url`.

    Raises:
        MappingError: If there are none.
    """
    description = _request(url, None, {})
    base = _fields(description).get("URLBase") or url
    wan_services = []
    for fields in map(_fields, re.split(r"<(?:\w++:)?service[\s>]", description)):
        with contextlib.suppress(KeyError, ValueError):
            service = Service(fields["serviceType"], urljoin(base, fields["controlURL"]))
            if _WAN_SERVICE_TYPE.fullmatch(service.kind) and is_gateway_url(gateway, service.url):
                wan_services.append(service)
    if not wan_services:
        raise MappingError("UPnP: the router itself offers no port forwarding service")
    return wan_services


def _request(url: str, body: bytes | None, headers: dict[str, str]) -> str:
    host, _, path = url.removeprefix("http://").partition("/")
    try:
        with contextlib.closing(http.client.HTTPConnection(host, timeout=_TIMEOUT_S)) as connection:
            connection.request("POST" if body else "GET", f"/{path}", body, headers | {"Connection": "close"})
            with connection.getresponse() as response:
                text = response.read(_ANSWER_BYTES_MAX).decode(errors="replace")
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise NoAnswerError(f"UPnP: {error}") from error
    fields = _fields(text)
    if "errorCode" in fields or response.status != http.client.OK:
        raise RefusedError(fields.get("errorCode", f"HTTP {response.status}"), fields.get("errorDescription", ""))
    return text


def _fields(xml: str) -> dict[str, str]:
    return {name: html.unescape(text.strip()) for name, text in _ELEMENT.findall(xml)}

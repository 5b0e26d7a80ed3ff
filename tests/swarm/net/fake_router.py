"""A fake home router on loopback that speaks PCP, NAT-PMP and UPnP, and can imitate the faults of real routers."""

import re
import select
import socket
import struct
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer

from gossip.swarm.net.port_mapping.gateway import Gateway

HOST = "127.0.0.1"
SERVICE = (
    "<service><serviceType>urn:schemas-upnp-org:service:WAN{}Connection:1</serviceType>"
    "<controlURL>{}</controlURL></service>"
)
DESCRIPTION = "<root><device><friendlyName>A & B</friendlyName><serviceList>{}</serviceList></device></root>"


class FakeRouter:
    """Answers port mapping requests on a background thread. Tests set its attributes to inject faults.

    `table` maps each external port to (internal host, internal port, description, lifetime in seconds).
    """

    def __init__(self, *protocols: str) -> None:
        self.protocols = set(protocols)
        self.outside = "11.0.0.2"  # the router's external IP address
        self.table: dict[int, tuple[str, int, str, int]] = {}
        self.grants = 0  # how often a mapping was created or renewed
        self.refuses = False  # if True, mapping requests fail with "not authorized"
        self.timed_lease_error = 0  # if not 0, the UPnP error code for any lease that is not permanent
        # If set, the router lists an unused UPnP service first, which gives this response to every action.
        self.idle_answer: dict[str, object] = {}
        self.renews_in_place = True  # if False, a UPnP mapping must be deleted before it can be added again
        self.alter: Callable[[bytes], bytes] = lambda answer: answer  # applied to each outgoing datagram
        self.answers_from: socket.socket | None = None  # if set, UDP replies are sent from this socket
        self.may_answer_http = threading.Event()
        self.may_answer_http.set()
        self.control_url = "/control"
        self._pcp = udp_socket()
        self._ssdp = udp_socket()
        self._http = HTTPServer((HOST, 0), _Handler)
        self._http.router = self
        self.location = f"http://{HOST}:{self._http.server_port}/root.xml"
        self.gateway = Gateway(HOST, self._pcp.getsockname()[1], self._ssdp.getsockname()[1], ssdp_group=None)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stopped.set()
        self.may_answer_http.set()
        self._thread.join()
        for sock in (self._pcp, self._ssdp, self._http.socket):
            sock.close()

    def _serve(self) -> None:
        while not self._stopped.is_set():
            for ready in select.select([self._pcp, self._ssdp, self._http], [], [], 0.01)[0]:
                if ready is self._http:
                    self._http.handle_request()
                    continue
                request, sender = ready.recvfrom(2048)
                answer = self._ssdp_response() if ready is self._ssdp else self._pcp_or_nat_pmp_response(request)
                if answer:
                    (self.answers_from or ready).sendto(self.alter(answer), sender)

    def _ssdp_response(self) -> bytes:
        return f"HTTP/1.1 200 OK\r\nLocation: {self.location}\r\n\r\n".encode() if "UPnP" in self.protocols else b""

    def _pcp_or_nat_pmp_response(self, request: bytes) -> bytes:
        result = 2 if self.refuses else 0  # result codes: 2 is "not authorized", 0 is success
        if request[0] == 2 and "PCP" in self.protocols:  # the first byte is the version: 2 for PCP, 0 for NAT-PMP
            lifetime_s, inside, requested_port = struct.unpack("!4xI32xHH16x", request)
            port = self._map(inside, requested_port, lifetime_s, owner=request[24:36].hex())
            host = bytes(10) + b"\xff\xff" + socket.inet_aton(self.outside)
            return struct.pack("!BBxBI16x18sH16s", 2, 0x81, result, lifetime_s, request[24:42], port, host)
        if "NAT-PMP" not in self.protocols:
            return b""
        if request[0] != 0:
            return struct.pack("!BBH4x", 0, 0, 1)  # result 1: unsupported version
        if request[1] == 0:  # opcode 0 asks for the external address; a reply's opcode is 128 higher
            return struct.pack("!BBH4x4s", 0, 128, result, socket.inet_aton(self.outside))
        inside, requested_port, lifetime_s = struct.unpack("!4xHHI", request)
        port = self._map(inside, requested_port, lifetime_s, owner="NAT-PMP")
        return struct.pack("!BBH4xHHI", 0, 130, result, inside, port, lifetime_s)

    def _map(self, inside: int, port: int, lifetime_s: int, owner: str) -> int:
        table = {outside: entry for outside, entry in self.table.items() if entry[:3] != (HOST, inside, owner)}
        while port in table:
            port += 1
        if lifetime_s and not self.refuses:
            table[port] = (HOST, inside, owner, lifetime_s)
            self.grants += 1
        self.table = table
        return port

    def soap(self, action: str, arguments: dict[str, str]) -> dict[str, object]:
        """Run a UPnP action and return the response's fields.

        Like the worst routers, it lets anybody overwrite or delete any mapping.
        """
        port = int(arguments.get("NewExternalPort", 0))
        if action == "GetExternalIPAddress":
            return {"NewExternalIPAddress": self.outside}
        if action == "GetStatusInfo":
            return {"NewConnectionStatus": "Connected"}
        if action == "AddPortMapping":
            return self._add(port, arguments)
        if port not in self.table:
            return {"errorCode": 714}  # NoSuchEntryInArray
        if action == "DeletePortMapping":
            del self.table[port]
            return {}
        names = ("NewInternalClient", "NewInternalPort", "NewPortMappingDescription", "NewLeaseDuration")
        return dict(zip(names, self.table[port], strict=True))

    def _add(self, port: int, arguments: dict[str, str]) -> dict[str, object]:
        lifetime_s = int(arguments["NewLeaseDuration"])
        if self.refuses:
            return {"errorCode": 606, "errorDescription": "Not authorized"}
        if self.timed_lease_error and lifetime_s:
            return {"errorCode": self.timed_lease_error}
        if port in self.table and not self.renews_in_place:
            return {"errorCode": 718}  # ConflictInMappingEntry
        inside = (arguments["NewInternalClient"], int(arguments["NewInternalPort"]))
        self.table[port] = (*inside, arguments["NewPortMappingDescription"], lifetime_s)
        self.grants += 1
        return {}


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        router = self.server.router
        idle = SERVICE.format("IP", "/idle") if router.idle_answer else ""
        self._send(200, DESCRIPTION.format(idle + SERVICE.format("PPP" if idle else "IP", router.control_url)))

    def do_POST(self) -> None:
        router = self.server.router
        router.may_answer_http.wait()
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if "UPnP" in router.protocols:
            action = self.headers["SOAPAction"].strip('"').partition("#")[2]
            arguments = dict(re.findall(r"<(New\w+)>([^<]*)<", body))
            fields = router.idle_answer if self.path == "/idle" else router.soap(action, arguments)
            text = "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())
            self._send(500 if "errorCode" in fields else 200, f"<Envelope><Body>{text}</Body></Envelope>")

    def _send(self, status: int, text: str) -> None:
        self.wfile.write(f"HTTP/1.1 {status} -\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())


def udp_socket(host: str = HOST) -> socket.socket:
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind((host, 0))
    return udp

"""Access control for the web dashboard ("board").

Every request needs the board's access key, and requests that change state must come from the board's own page.

The key is part of the URL that `gossip board` prints, and the browser stores it in a cookie. Other sites may link to
the board, but they can neither read its responses nor send the header that state-changing requests require.
"""

import contextlib
import hashlib
import hmac
import secrets
from pathlib import Path

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from gossip.swarm.identity.key_files import create_secret, read_secret

KEY_FILE = ".board.key"  # the key is saved in the folder of runs, so the board's URL survives a restart
KEY_FILE_PREFIX = "gossip board key 1: "
COOKIE_MAX_AGE_S = 180 * 86_400
CSRF_HEADER = "x-gossip-board"  # required on state-changing requests, against cross-site request forgery
# These headers prevent clickjacking and script injection.
SECURITY_HEADERS = {
    "Cache-Control": "no-cache",  # an upgraded server must not be used with cached scripts
    "Content-Security-Policy": "default-src 'self'; img-src 'self' data: blob:; style-src 'self' 'unsafe-inline'; "
    "frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


def board_key(folder: Path) -> str:
    """Return the access key of the board for a folder of runs, creating it on first use.

    Raises:
        NetworkError: If the key file is unusable.
    """
    path = folder / KEY_FILE
    with contextlib.suppress(FileExistsError):
        create_secret(path, KEY_FILE_PREFIX, secrets.token_bytes(32))
    return read_secret(path, KEY_FILE_PREFIX, "a board's key; delete it, and a new one is made").hex()[:32]


class RequireKeyMiddleware:
    """ASGI middleware that rejects requests without the board's key."""

    def __init__(self, app: ASGIApp, key: str) -> None:
        self._app = app
        self._key = key
        # Each board needs a distinct cookie name: all ports of a host share their cookies, and several boards may be
        # forwarded to localhost through ssh.
        self._cookie = f"gossip-{hashlib.sha256(key.encode()).hexdigest()[:8]}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_security_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(SECURITY_HEADERS)
            await send(message)

        handler = self._intercept(Request(scope, receive)) or self._app
        await handler(scope, receive, send_with_security_headers)

    def _intercept(self, request: Request) -> Response | None:
        """Return an error or login redirect for the request, or None if the application should handle it."""
        if url_key := request.query_params.get("key"):
            if not hmac.compare_digest(url_key.encode(), self._key.encode()):
                return PlainTextResponse(
                    "This key is wrong. Open the address that gossip board printed when it last started.", 403
                )
            response = RedirectResponse("/", 303)
            response.set_cookie(self._cookie, self._key, max_age=COOKIE_MAX_AGE_S, httponly=True, samesite="lax")
            return response
        cookie_key = request.cookies.get(self._cookie, "")
        if not hmac.compare_digest(cookie_key.encode(), self._key.encode()):
            return PlainTextResponse("Open the address that gossip board has printed; it contains the access key.", 401)
        if request.method not in ("GET", "HEAD") and CSRF_HEADER not in request.headers:
            return PlainTextResponse("Only the board's own page may do that.", 403)
        return None

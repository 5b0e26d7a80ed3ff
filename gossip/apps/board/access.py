"""Who may see the board: whoever has its key, from a page of the board itself.

The key is in the address that `gossip board` prints. The browser keeps it in a cookie. Another site may link to a
view of the board, but its pages get no answer to read, and cannot send the header that buttons want.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import secrets
from pathlib import Path

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from gossip.identity.key_files import create_secret, read_secret

KEY_FILE = ".board.key"  # in the folder of runs: the address stays the same after a restart
HEAD = "gossip board key 1: "
COOKIE_S = 180 * 86_400
HEADER = "x-gossip-board"  # on everything that changes something
# Headers that keep others from framing the page, or scripts from being slipped into it.
PROTECTION = {
    "Cache-Control": "no-cache",  # after an update no old script may meet a new server
    "Content-Security-Policy": "default-src 'self'; img-src 'self' data: blob:; style-src 'self' 'unsafe-inline'; "
    "frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


def board_key(folder: Path) -> str:
    """The key of this folder's board, made on first use. Raises NetworkError."""
    path = folder / KEY_FILE
    with contextlib.suppress(FileExistsError):
        create_secret(path, HEAD, secrets.token_bytes(32))
    return read_secret(path, HEAD, "a board's key; delete it, and a new one is made").hex()[:32]


class OnlyWithKey:
    """Wraps the application: lets requests pass that have the key."""

    def __init__(self, app: ASGIApp, key: str) -> None:
        self._app, self._key = app, key
        # Cookies are shared by all ports of a host, and several boards may be open through ssh.
        self._cookie = f"gossip-{hashlib.sha256(key.encode()).hexdigest()[:8]}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_protected(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(PROTECTION)
            await send(message)

        answer = self._refusal(Request(scope, receive)) or self._app
        await answer(scope, receive, send_protected)

    def _refusal(self, request: Request) -> Response | None:
        """What to answer instead of the application; None where it may answer."""
        if given := request.query_params.get("key"):
            if not hmac.compare_digest(given.encode(), self._key.encode()):
                return PlainTextResponse(
                    "This key is wrong. Open the address that gossip board printed when it last started.", 403
                )
            answer = RedirectResponse("/", 303)
            answer.set_cookie(self._cookie, self._key, max_age=COOKIE_S, httponly=True, samesite="lax")
            return answer
        known = request.cookies.get(self._cookie, "")
        if not hmac.compare_digest(known.encode(), self._key.encode()):
            return PlainTextResponse("Open the address that gossip board has printed; the key is in it.", 401)
        if request.method not in ("GET", "HEAD") and HEADER not in request.headers:
            return PlainTextResponse("Only the board's own page may do that.", 403)
        return None

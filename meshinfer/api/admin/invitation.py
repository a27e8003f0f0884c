"""POST /invitation: the join code of the mesh, for the page's "Add a machine".

It is a POST although it changes nothing, so that the code ends up in no cache, history or prefetch.
"""

from __future__ import annotations

import segno
import trio
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from meshinfer.api.admin.schemas import InvitationAnswer
from meshinfer.api.backend import Backend
from meshinfer.api.http.routing import Endpoints, route
from meshinfer.api.security.auth import is_loopback
from meshinfer.base.errors import Forbidden
from meshinfer.config import Settings
from meshinfer.transport.invitation import format_invitation, inviting_addresses


class InvitationApi(Endpoints):
    """Serves POST /invitation, which returns the join code."""

    def __init__(self, backend: Backend, settings: Settings) -> None:
        self._backend = backend
        self._open_to_all = settings.api_without_key and not (settings.api_open or is_loopback(settings.api_host))

    @route("POST", "/invitation", answer=InvitationAnswer)
    async def _invite(self, request: Request) -> Response:
        """The join code, with and without this node's addresses, and the join command as text and as a QR code."""
        del request
        if self._open_to_all:
            raise Forbidden(
                "the join code is not shown here, because everyone who can reach this API would see it",
                do="run `meshinfer invite` on this machine",
            )
        code = self._backend.join_code()
        if code is None:
            return JSONResponse({"join_code": None, "command": "meshinfer up --open", "qr": []})
        own_card = self._backend.topology().by_id.get(self._backend.node_id)
        addresses = await trio.to_thread.run_sync(inviting_addresses, own_card.addresses if own_card else ())
        invitation = format_invitation(code, addresses)
        rows = await trio.to_thread.run_sync(qr_rows, f"meshinfer join {invitation}")
        answer = {
            "join_code": code,
            "command": f"meshinfer join {code}",
            "invitation": invitation,
            "addresses": addresses,
            "qr": rows,
        }
        return JSONResponse(answer, headers={"cache-control": "no-store"})


def qr_rows(text: str) -> list[str]:
    """The rows of a QR code, with `1` for dark."""
    return ["".join("1" if dark else "0" for dark in row) for row in segno.make_qr(text).matrix]

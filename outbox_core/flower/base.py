"""What every page of the tab shares: authentication, permissions, error pages and links."""

from __future__ import annotations

import asyncio
import os
from base64 import b64decode
from datetime import UTC, datetime
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from flower.views import BaseHandler
from tornado.web import HTTPError, RequestHandler, authenticated

from outbox_core.common.terminal import login
from outbox_core.errors import DefinitiveError, InvalidInputError, OutboxError
from outbox_core.flower import display

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.flower.background import Background
    from outbox_core.outbox import Outbox

_LOOPBACK = frozenset({"127.0.0.1", "::1", "[::1]", "localhost"})
_TIMEOUT_S = 5


class Page(BaseHandler):
    """A page whose `read` runs in a thread and returns the variables of its template."""

    template = section = ""

    @property
    def outbox(self) -> Outbox:
        """The outbox of Flower's app."""
        outbox: Outbox = self.capp.outbox
        return outbox

    @property
    def background(self) -> Background:
        """The tab's shared state."""
        background: Background = self.application.outbox_tab
        return background

    def set_default_headers(self) -> None:
        """Replace Flower's headers, which can allow any origin to read a response."""
        self.set_header("X-Content-Type-Options", "nosniff")
        self.set_header("Content-Security-Policy", "frame-ancestors 'self'; script-src 'self'; form-action 'self'")
        self.set_header("Cache-Control", "no-store")

    def check_xsrf_cookie(self) -> None:
        """Leave the check to `prepare`, after authentication. Flower's own skips the token in most configurations."""

    @authenticated
    def prepare(self) -> None:
        """Require a login for every request, and an operator and an XSRF token for a POST."""
        if self.request.method == "POST":
            if not self.operator:
                raise HTTPError(HTTPStatus.FORBIDDEN, "The Outbox tab is read-only.")
            RequestHandler.check_xsrf_cookie(self)

    @property
    def operator(self) -> str:
        """The name to audit, or "" if this request may change nothing."""
        options = self.application.options
        if getattr(options, "read_only", False) or not self.current_user:
            return ""
        if options.auth:
            return str(self.current_user)
        if options.basic_auth:
            return b64decode(self.request.headers["Authorization"].split()[1]).decode().partition(":")[0]
        # The Host header matters too: a web page can point its own domain at the loopback address.
        local = {options.address, self.request.remote_ip, self.request.host_name} <= _LOOPBACK
        return f"{login()} (outbox dev)".strip() if local and os.environ.get("OUTBOX_DEV_FLOWER") else ""

    def read(self) -> dict[str, Any]:
        """Return the template's variables."""
        raise NotImplementedError

    async def get(self) -> None:
        """Render the page."""
        if (variables := await self.in_thread(self.read)) is not None:
            self.render(f"outbox_{self.template}.html", **variables)

    async def in_thread(self, function: Callable[[], Any]) -> Any:
        """Return the function's result, or render its error and return None."""
        try:
            return await asyncio.wait_for(asyncio.wrap_future(self.background.pages.submit(function)), _TIMEOUT_S)
        except InvalidInputError as error:
            status, title, text = HTTPStatus.BAD_REQUEST, "Invalid request", str(error)
        except (OutboxError, TimeoutError) as error:
            text = str(error) or f"It did not respond within {_TIMEOUT_S} seconds."
            missing = isinstance(error, DefinitiveError) and type(error).__name__.endswith("NotFoundError")
            status = HTTPStatus.NOT_FOUND if missing else HTTPStatus.SERVICE_UNAVAILABLE
            database = "The database" if self.outbox.settings.postgres_url else "MongoDB"
            title = "Not found" if missing else f"{database} is unavailable"
        self.set_status(status)
        self.render("outbox_error.html", title=title, text=text, refresh=5 * (status is HTTPStatus.SERVICE_UNAVAILABLE))
        return None

    def get_template_namespace(self) -> dict[str, Any]:
        """Add the helpers of the tab's templates. `refresh` is in seconds."""
        helpers = {"link": self.link, "given": self.given, "show": display, "as_text": display.as_text, "refresh": 0}
        return {**super().get_template_namespace(), **helpers}

    def link(self, page: str = "", /, **query: object) -> str:
        """Return the URL of a page of the tab, without the empty parameters."""
        encoded = urlencode({name: value for name, value in query.items() if value}, errors="replace")
        return f"{self.reverse_url('main')}outbox{'/' * bool(page)}{page}{'?' * bool(encoded)}{encoded}"

    def given(self, name: str) -> str:
        """Return a parameter, or "". Flower's `get_argument` would escape it."""
        return str(RequestHandler.get_argument(self, name, ""))

    def filters(self, *names: str) -> dict[str, Any]:
        """Return the parameters that are not empty. `since` and `until` are times, in UTC unless they say otherwise."""
        found: dict[str, Any] = {name: text for name in names if (text := self.given(name))}
        for name in found.keys() & {"since", "until"}:
            try:
                moment = datetime.fromisoformat(found[name])
            except ValueError:
                raise InvalidInputError(f"{name}: {found[name]!r:.40} is not a time such as 2030-01-31T09:00") from None
            found[name] = moment if moment.tzinfo else moment.replace(tzinfo=UTC)
        return found


class StaticPage(Page):
    """The tab's stylesheet and script."""

    async def get(self, name: str = "") -> None:
        """Send one of the files that the route names."""
        self.set_header("Content-Type", "text/css" if name.endswith(".css") else "text/javascript")
        self.set_header("Cache-Control", "private, no-cache")
        self.write((Path(__file__).with_name("static") / name).read_bytes())

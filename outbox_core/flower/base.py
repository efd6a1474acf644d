"""What every page of the tab shares: background threads, authentication, permissions, error pages and links."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from base64 import b64decode
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, urlencode

from flower.views import BaseHandler
from tornado.web import HTTPError, RequestHandler, authenticated

from outbox_core.common.scanning import showing_scans
from outbox_core.common.terminal import login
from outbox_core.common.times import as_time
from outbox_core.engine.model.effect import DEFAULT_TENANT, TASK
from outbox_core.engine.mongo.client import INDEX_PENDING, lacks_index
from outbox_core.engine.mongo.errors import has_timed_out
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.errors import DefinitiveError, InvalidInputError, OutboxError, UnreachableError
from outbox_core.flower import display
from outbox_core.flower.jobs import Jobs
from outbox_core.flower.tag_filter import tags_in
from outbox_core.operations.health.doctor import uses_events
from outbox_core.operations.health.store.write_probe import MongoWriteProbe

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence

    from outbox_core.operations.health.write_refusals import WriteRefusal
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.operations.tasks.query import TaskQuery
    from outbox_core.outbox import Outbox
    from outbox_core.telemetry.metrics import Overview


ROWS = 50

_DETAILS = frozenset(
    {
        "task", "members", "effect", "event", "delivery", "schedule", "limit", "action", "backfill", "progress",
        "subscription", "value",
    }
)  # fmt: skip
"""The pages whose `tenant` is that of one item. They keep the tenant filter in the parameter `scope`."""

_CURSORS = frozenset({"after", "after_schedule", "looked", "shown"})
_NOT_FILTERS = _CURSORS | {"hours", "id", "scope"}

_MENU_WAIT_S = 3
_WAIT_S = 0.5
"""How long after its start a request may still wait for counts."""

_FRESH_S = 2.0
_STALE_S = 60.0
_COST_FACTOR = 10
"""A count is reused for this many times as long as it took, which bounds the load on the database."""

_MAX_KEPT = 100

_PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-Ip")
_NEEDS_LOGIN = (
    "The Outbox tab shows stored calls, so without a login it is open only at localhost. Set FLOWER_BASIC_AUTH. "
    "If a proxy checks logins, or Compose publishes the port only on localhost, set OUTBOX_FLOWER_WITHOUT_LOGIN=on."
)

_TIMEOUT_S = 5
_PROBE_S = 1
"""After a page has failed, a database that answers a simple command within this time is available."""


@dataclass(slots=True)
class _Count:
    latest: Future[Any]
    previous: Future[Any] | None
    fresh_until: float = float("inf")
    scanned: str = ""


@dataclass(frozen=True, slots=True)
class Refusal:
    """A form that was refused. `url` shows it again, with its `error` and the values that were `typed` into it."""

    url: str
    error: str
    typed: Mapping[str, list[str]]


class Background:
    """The tab's threads, cached counts and recent jobs. They keep the database off Flower's event loop.

    The threads are separate from Flower's, which an outage would fill.
    """

    def __init__(self) -> None:
        self.pages = ThreadPoolExecutor(8, "outbox-pages")
        self.probes = ThreadPoolExecutor(1, "outbox-probes")
        self.jobs = Jobs()
        self.refusals: dict[str, Refusal] = {}
        """The latest forms that were refused, by the parameter `refused` of their URLs."""
        self.menu = (False, False)
        """The last values of a page's `has_events` and `has_tenants`."""
        self._counting = ThreadPoolExecutor(8, "outbox-counts")
        self._counts: dict[Hashable, _Count] = {}
        self._lock = threading.Lock()

    def count(self, key: Hashable, read: Callable[[], object], wait_s: float) -> Future[Any] | None:
        """Return a recently finished call of `read`, or None while the first is in progress."""
        with self._lock:
            now = time.monotonic()
            count = self._counts.pop(key, None)
            if count is None or now > count.fresh_until:
                previous = count.latest if count and now < count.fresh_until + _STALE_S else None
                count = _Count(Future(), previous)
                count.latest = self._counting.submit(_timed, count, read)
            self._counts[key] = count
            if len(self._counts) > _MAX_KEPT:
                del self._counts[next(iter(self._counts))]
        return count.latest if wait([count.latest], wait_s).done else count.previous

    def scanned(self, key: Hashable) -> str:
        """Return how far a long count has read, or ""."""
        with self._lock:
            count = self._counts.get(key)
        return count.scanned if count else ""

    def forget_counts(self) -> None:
        """Have the next pages count again, because an action has changed something."""
        with self._lock:
            self._counts.clear()


def _timed(count: _Count, read: Callable[[], object]) -> object:
    started = time.monotonic()
    keep_s = _FRESH_S
    try:
        with showing_scans(partial(setattr, count, "scanned")):
            result = read()
        keep_s = max(_FRESH_S, _COST_FACTOR * (time.monotonic() - started))
        return result
    finally:
        count.fresh_until = time.monotonic() + keep_s


class Page(BaseHandler):
    """A page whose `_variables` runs in a thread and returns the variables of its template."""

    template = section = ""
    has_events = has_tenants = False
    """Whether the deployment has subscriptions or consumers, and any tenant but the default one."""
    has_consumers = False
    """Whether it has consumers. Only `overview` reads that."""
    scanned = ""
    """How far a count that the page waits for has read."""
    _is_incomplete = False
    """Whether a count is missing. The page then reloads itself, even if it otherwise would not."""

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

    @property
    def auto_refresh(self) -> int:
        """The seconds between reloads of a live page, or 0 if Flower's option forbids them."""
        return 3 if self.application.options.auto_refresh else 0

    def count(self, key: Hashable, read: Callable[[], object]) -> Any:
        """Return a recent result of a slow read, or None if there is none yet and the request cannot wait."""
        return self._count_within(key, read, _WAIT_S - self.request.request_time())

    def _count_within(self, key: Hashable, read: Callable[[], object], wait_s: float) -> Any:
        finished = self.background.count(key, read, max(0, wait_s))
        if finished is not None:
            return finished.result()
        self._is_incomplete = True
        self.scanned = self.background.scanned(key) or self.scanned
        return None

    def overview(self) -> Overview | None:
        """Return the deployment's alarms and the figures of its events, or None while they are read."""
        overview: Overview | None = self.count("overview", partial(self.outbox.overview, backlog=False))
        try:
            self.has_consumers = bool(self.count("consumers", lambda: any(self.outbox.tenants(having="consumers"))))
        except OutboxError:  # An outage of their database must not hide the figures of tasks.
            self.has_consumers = True
        return overview

    def write_refusal(self) -> WriteRefusal | None:
        """Return why MongoDB refuses writes, if it does. Ask only if workers seem to be missing, as it can be slow."""
        return self.outbox.store.part(MongoWriteProbe).refusal()

    def set_default_headers(self) -> None:
        """Replace Flower's headers, which can allow any origin to read a response."""
        self.set_header("X-Content-Type-Options", "nosniff")
        self.set_header("Content-Security-Policy", "frame-ancestors 'self'; script-src 'self'; form-action 'self'")
        self.set_header("Cache-Control", "no-store")

    def check_xsrf_cookie(self) -> None:
        """Leave the check to `prepare`, after authentication. Flower's own skips the token in most configurations."""

    @authenticated
    def prepare(self) -> None:
        """Require a login or a local user for every request, and an operator and an XSRF token for a POST."""
        options = self.application.options
        if not (options.auth or options.basic_auth or self._is_local or self.outbox.settings.flower_without_login):
            raise HTTPError(HTTPStatus.FORBIDDEN, _NEEDS_LOGIN)
        if self.request.method == "POST":
            if not self.operator:
                raise HTTPError(HTTPStatus.FORBIDDEN, "The Outbox tab is read-only.")
            RequestHandler.check_xsrf_cookie(self)

    @property
    def _is_local(self) -> bool:
        """Whether the request comes from this machine, and not through a proxy on it.

        The Host header matters too: a web page can point its own domain at the loopback address.
        """
        request = self.request
        is_forwarded = any(name in request.headers for name in _PROXY_HEADERS)
        return _is_loopback(request.remote_ip) and _is_loopback(request.host_name) and not is_forwarded

    @property
    def operator(self) -> str:
        """The name to audit, or "" if this request may change nothing."""
        options = self.application.options
        if _is_read_only(options) or not self.current_user:
            return ""
        if options.auth:
            return str(self.current_user)
        if options.basic_auth:
            return b64decode(self.request.headers["Authorization"].split()[1]).decode().partition(":")[0]
        local = self._is_local and _is_loopback(options.address)
        return f"{login()} (outbox dev)".strip() if local and os.environ.get("OUTBOX_DEV_FLOWER") else ""

    def _variables(self) -> dict[str, Any]:
        """Return the template's variables, or a URL under "redirect"."""
        raise NotImplementedError

    async def get(self) -> None:
        """Render the page."""
        variables = await self.in_thread(self._read)
        if variables is None:
            return
        if "redirect" in variables:
            self.redirect(variables["redirect"])
        else:
            self.render(f"outbox_{self.template}.html", is_incomplete=self._is_incomplete, **variables)

    def _read(self) -> dict[str, Any]:
        self._find_events()
        self.background.menu = (self.has_events, self.has_tenants)
        return self._variables()

    def _find_events(self) -> None:
        """Set `has_events` and `has_tenants`."""
        self.has_events = self.has_tenants = not self.outbox.settings.uses_mongo
        with suppress(OutboxError):  # A page that needs the database reports the error itself.
            # The menu is not refreshed, so it waits for this longer than a page waits for its counts.
            find = partial(uses_events, self.outbox)
            self.has_events = self.has_events or bool(self._count_within("events", find, _MENU_WAIT_S))
            others = self.count("tenants", lambda: set(islice(self.outbox.tenants(), 2)) - {DEFAULT_TENANT})
            self.has_tenants = bool(others or self.scope or self.has_events)

    async def in_thread(self, function: Callable[[], Any]) -> Any:
        """Return the function's result, or render its error and return None."""
        try:
            return await asyncio.wait_for(asyncio.wrap_future(self.background.pages.submit(function)), _TIMEOUT_S)
        except (OutboxError, TimeoutError) as error:
            await self.render_failure(error)
        return None

    @property
    def is_overdue(self) -> bool:
        """Whether the request has waited for the database as long as it may."""
        return bool(self.request.request_time() > _TIMEOUT_S)

    async def render_failure(self, error: OutboxError | TimeoutError) -> None:
        """Render the page for an error."""
        text = str(error) or f"It did not respond within {_TIMEOUT_S} seconds."
        if isinstance(error, InvalidInputError):
            self._render_error(HTTPStatus.BAD_REQUEST, "Invalid request", text, fields=self._parameters())
        elif isinstance(error, DefinitiveError) and type(error).__name__.endswith("NotFoundError"):
            self._render_error(HTTPStatus.NOT_FOUND, "Not found", text, fields=self._parameters())
        elif lacks_index(error):
            self._render_error(HTTPStatus.SERVICE_UNAVAILABLE, "The schema is out of date", INDEX_PENDING, refresh=5)
        elif not isinstance(error, UnreachableError) and await self._database_answers():
            self._render_failed_query(error)
        else:
            database = "The database" if self.outbox.settings.postgres_url else "MongoDB"
            self._render_error(HTTPStatus.SERVICE_UNAVAILABLE, f"{database} is unavailable", text, refresh=5)

    async def _database_answers(self) -> bool:
        """This has its own thread, because slow queries may occupy all the others."""

        def ask() -> None:
            for database in self.outbox.databases:
                database.maintenance.now()

        try:
            await asyncio.wait_for(asyncio.wrap_future(self.background.probes.submit(ask)), _PROBE_S)
        except (OutboxError, TimeoutError):
            return False
        return True

    def _render_failed_query(self, error: OutboxError | TimeoutError) -> None:
        """A slow query is not repeated automatically, because that would add to the load."""
        if isinstance(error, TimeoutError) or has_timed_out(error):
            text = "The database is responding. Narrow the filter, reload the page, or use the outbox command."
            self._render_error(HTTPStatus.SERVICE_UNAVAILABLE, "The query took too long", text)
        else:
            self._render_error(HTTPStatus.SERVICE_UNAVAILABLE, "The query failed", str(error), refresh=5)

    def _parameters(self) -> list[tuple[str, str]]:
        """Return what a GET has asked for, so that the error's page can offer to correct it."""
        query = self.request.query if self.request.method == "GET" else ""
        return [(name, text) for name, text in parse_qsl(query, keep_blank_values=True) if name not in _CURSORS]

    def _render_error(
        self, status: HTTPStatus, title: str, text: str, refresh: int = 0, fields: Sequence[tuple[str, str]] = ()
    ) -> None:
        self.set_status(status)
        self.render("outbox_error.html", title=title, text=text, refresh=refresh, fields=fields)

    def get_template_namespace(self) -> dict[str, Any]:
        """Add the helpers of the tab's templates. A page reloads every `refresh` seconds, unless it sets that to 0."""
        helpers = {"link": self.link, "given": self.given, "show": display, "as_text": display.as_text}
        helpers |= {"when": display.when, "task_url": self.task_url, "work_url": self.work_url, "tenant": self.scope}
        return {**super().get_template_namespace(), **helpers, "is_incomplete": False, "refresh": self.auto_refresh}

    @property
    def is_detail(self) -> bool:
        """Whether the page is about one item."""
        return self.template in _DETAILS

    @property
    def scope(self) -> str:
        """The tenant that the filter at the top selects, or ""."""
        return self.given("scope" if self.is_detail else "tenant")

    def link(self, page: str = "", /, **query: object) -> str:
        """Return the URL of a page of the tab, with the tenant filter and without the empty parameters."""
        query.setdefault("scope" if page in _DETAILS else "tenant", self.scope)
        encoded = urlencode({name: value for name, value in query.items() if value}, errors="replace")
        path = f"outbox/{page}" if page else "outbox"
        url = f"{self.reverse_url('main')}{path}"
        return f"{url}?{encoded}" if encoded else url

    def task_url(self, task_id: str, tenant_id: str) -> str:
        """Return the URL of a task's page."""
        return self.link("task", id=task_id, tenant=tenant_id)

    def value_url(self, task_id: str, tenant_id: str, part: str, name: str = "") -> str:
        """Return the URL of the page that shows one of a task's values in full."""
        return self.link("value", id=task_id, tenant=tenant_id, part=part, name=name)

    def work_url(self, work: StoredTask) -> str:
        """Return the URL of the page of a task, a bot's run or a projection."""
        return (
            self.task_url(work.task_id, work.tenant_id) if work.kind == TASK else self.link("effect", id=work.effect_id)
        )

    def queue_name(self, queue: str) -> str:
        """Return Celery's name for a stored queue."""
        return queue or str(self.capp.conf.task_default_queue)

    def scope_text(self, scope: Scope) -> str:
        """Describe what a pause applies to. A task is paused as a bot with its name."""
        is_task = "." in scope.name or scope.name in self.capp.tasks
        is_bot = scope.kind is PauseKind.BOT and self.has_events and not is_task
        return str(scope) if is_bot else scope.as_tasks

    def find_tasks(self, filters: Mapping[str, Any]) -> TaskQuery:
        """Select tasks by a page's parameters, in which the default queue has its name."""
        terms = dict(filters)
        task_ids = [terms.pop("id")] if "id" in terms else terms.pop("row", "").split()
        terms["tags"] = tags_in(terms.pop("tag", ""))
        terms["top"] = bool(terms.get("top"))
        terms["stopped"] = bool(terms.get("stopped"))
        if "version" in terms:
            terms["version"] = self.number("version", 0)
        # The outbox knows that name only after a worker has reported it, or a call has been stored under it.
        if terms.get("queue") == self.queue_name("") and not self.outbox.store.workers.default_queues():
            terms["queue"] = ""
        return self.outbox.find_tasks(*task_ids, **terms)

    def given(self, name: str) -> str:
        """Return a parameter, or "". Flower's `get_argument` would escape it."""
        if name == "tag":  # Each of several narrows the selection, so none may be dropped.
            return " ".join(RequestHandler.get_arguments(self, name)).strip()
        return str(RequestHandler.get_argument(self, name, ""))

    def active_filters(self) -> list[tuple[str, str]]:
        """Return the names and values of the parameters that narrow a list."""
        names = [name for name in self.request.query_arguments if name not in _NOT_FILTERS]
        return [(name, self.given(name)) for name in names if self.given(name)]

    def number(self, name: str, default: int) -> int:
        """Return a parameter that is a whole number."""
        try:
            return int(self.given(name)[:12] or default)
        except ValueError:
            raise InvalidInputError(f"{name}: {self.given(name)!r:.40} must be a whole number") from None

    def filters(self, *names: str) -> dict[str, Any]:
        """Return the parameters that are not empty, with `since`, `until` and `as_of` as times."""
        found: dict[str, Any] = {name: text for name in names if (text := self.given(name))}
        times = found.keys() & {"since", "until", "as_of"}
        return found | {name: as_time(name, found[name], lambda: datetime.now(UTC)) for name in times}


class PerTenantPage(Page):
    """A list of what tenants own. `template` is a kind that `Outbox.tenants` takes as `having`."""

    def listing(self, rows_of: Callable[[str], Iterable[tuple[str, Any]]]) -> dict[str, Any]:
        """Return a page of each tenant's named rows, in order. Tenants are read only as the page needs them."""
        first, _, last_name = self.given("after").partition("|")

        def tenants() -> Iterator[str]:
            if self.given("tenant"):
                yield self.given("tenant")
                return
            if first:
                yield first
            yield from self.outbox.tenants(having=self.template, after=first)

        found = (
            (f"{tenant}|{name}", row)
            for tenant in tenants()
            for name, row in sorted(rows_of(tenant), key=lambda named: named[0])
            if (tenant, name) > (first, last_name)
        )
        rows = list(islice(found, ROWS + 1))
        return {"rows": [row for _, row in rows[:ROWS]], "after": rows[-2][0] if len(rows) > ROWS else ""}


class StaticPage(Page):
    """The tab's stylesheet and script."""

    async def get(self, name: str = "") -> None:
        """Send one of the files that the route names."""
        self.set_header("Content-Type", "text/css" if name.endswith(".css") else "text/javascript")
        self.set_header("Cache-Control", "private, no-cache")
        self.write((Path(__file__).with_name("static") / name).read_bytes())


def _is_loopback(host: str | None) -> bool:
    try:
        return ip_address((host or "").strip("[]").removeprefix("::ffff:")).is_loopback
    except ValueError:
        return host == "localhost"


def _is_read_only(options: Any) -> bool:
    """Flower 2.0 has no such option, and would ignore it."""
    if hasattr(options, "read_only"):
        return bool(options.read_only)
    is_given = any(word.replace("_", "-").startswith("--read-only") for word in sys.argv)
    return is_given or os.environ.get("FLOWER_READ_ONLY", "").lower() not in {"", "0", "false", "no", "off"}

"""The Outbox tab in Flower. It reads and changes the outbox only through the public API."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from flower.app import rewrite_handler
from tornado.template import Loader, Template
from tornado.web import RedirectHandler, url

from outbox_core.common.libraries import library_problem, refuse_to_start
from outbox_core.flower import (
    actions,
    backfill_page,
    event_pages,
    forms,
    limit_pages,
    pages,
    schedule_pages,
    task_pages,
    value_page,
    workflow_pages,
)
from outbox_core.flower.base import Background, StaticPage
from outbox_core.tasks.no_broker import has_no_broker

_ROUTES = {
    "": task_pages.SummaryPage,
    "/tasks": task_pages.TasksPage,
    "/task": task_pages.TaskDetailPage,
    "/value": value_page.ValuePage,
    "/members": workflow_pages.MembersPage,
    "/errors": task_pages.ErrorsPage,
    "/workflows": task_pages.WorkflowsPage,
    "/versions": task_pages.VersionsPage,
    "/workers": task_pages.WorkersPage,
    "/schedules": schedule_pages.SchedulesPage,
    "/schedule": schedule_pages.SchedulePage,
    "/limits": limit_pages.LimitsPage,
    "/limit": limit_pages.LimitPage,
    "/events": event_pages.EventsPage,
    "/event": event_pages.EventPage,
    "/effect": task_pages.TaskDetailPage,
    "/dead": pages.DeadLettersPage,
    "/delivery": pages.DeliveryPage,
    "/subscriptions": pages.SubscriptionsPage,
    "/subscription": pages.SubscriptionPage,
    "/backfill": backfill_page.BackfillPage,
    "/consumers": pages.ConsumersPage,
    "/pauses": pages.PausesPage,
    "/action": actions.ActionPage,
    "/progress": forms.ProgressPage,
    r"/static/(outbox\.css|outbox\.js)": StaticPage,
}
_TEMPLATES = Path(__file__).with_name("templates")
_LINK = """<li class="nav-item"><a
  {% if active_tab == 'outbox' %}href="{{ handler.link() }}" class="nav-link active" aria-current="page"
  {% else %}href="{{ reverse_url('main') }}outbox" class="nav-link"{% end %}>Outbox</a></li></ul>"""


def add_tab(application: Any) -> None:
    """Serve the tab under Flower's URL prefix. Raises ConfigurationError if a library lacks what the outbox needs."""
    if problem := library_problem():
        refuse_to_start(problem, application.capp.outbox_installation.settings.library_check)
    prefix = application.options.url_prefix
    rules = [url(f"/outbox{path}/?", handler) for path, handler in _ROUTES.items()]
    is_alone = has_no_broker(application.capp)
    if is_alone:  # Flower's own pages would stay empty.
        rules.append(url("/", RedirectHandler, {"url": application.reverse_url("main") + "outbox", "permanent": False}))
        application.inspector.inspect_methods = application.inspector.methods = ()  # Flower 2.0 has the second name.
    application.add_handlers(".*", [rewrite_handler(rule, prefix) if prefix else rule for rule in rules])
    application.settings["template_loader"] = _Loader(application.settings["template_path"], is_alone=is_alone)
    application.outbox_tab = Background()


class _Loader(Loader):
    def __init__(self, root: str, *, is_alone: bool) -> None:
        super().__init__(root)
        self._replaced = re.compile("(?s)<li.*?</ul>" if is_alone else "</ul>")

    def _create_template(self, name: str) -> Template:
        if name.startswith("outbox_"):
            return Template((_TEMPLATES / name).read_text("utf-8"), name, self, autoescape="as_text")
        if name == "navbar.html":
            return Template(self._replaced.sub(_LINK, Path(self.root, name).read_text("utf-8"), 1), name, self)
        return super()._create_template(name)

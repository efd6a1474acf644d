"""Send Celery's publish signals for a stored call, with the message that Celery would have published."""

from __future__ import annotations

from copy import deepcopy
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from celery import signals

from outbox_core.common.ids import is_built_in
from outbox_core.tasks.display import EMBEDDED
from outbox_core.tasks.reprs import DEFAULT_LEVELS, arguments_repr

if TYPE_CHECKING:
    from collections.abc import Mapping

PUBLISH_SIGNALS = (signals.before_task_publish, signals.after_task_publish, signals.task_sent)
_NOT_HEADERS = ("delivery_info", "properties", "reply_to")
_UNSET_HEADERS = dict.fromkeys(("shadow", "eta", "expires", "group", "group_index", "parent_id", "stamped_headers"))


def protocol_headers() -> dict[str, Any]:
    """Return the headers that each of Celery's messages has, and that a stored call has only if they are set."""
    return {"lang": "py", **_UNSET_HEADERS, "timelimit": [None, None], "replaced_task_nesting": 0, "stamps": {}}


def argument_reprs(app: Any, args: Any, kwargs: Any) -> dict[str, str]:
    """Return the headers `argsrepr` and `kwargsrepr` as Celery computes them."""
    levels = app.conf.get("task_repr_maxlevels", DEFAULT_LEVELS)
    amqp = app.amqp
    return {
        "argsrepr": arguments_repr(args, amqp.argsrepr_maxsize, levels),
        "kwargsrepr": arguments_repr(kwargs, amqp.kwargsrepr_maxsize, levels),
    }


class Publication:
    """One call's message. `changed_headers` and `changed_properties` are what the receivers have set."""

    def __init__(self, task: Any) -> None:
        self._task = task
        self.is_observed = any(signal.receivers for signal in PUBLISH_SIGNALS) and not is_built_in(task.name)
        self.changed_headers: dict[str, Any] = {}
        self.changed_properties: dict[str, Any] = {}
        self._message: dict[str, Any] = {}

    def send_before(
        self, task_id: str, body: tuple[Any, Any, dict[str, Any]], request: dict[str, Any], options: Mapping[str, Any]
    ) -> None:
        """Send `before_task_publish`. The headers that a receiver removes are also removed from `request`."""
        app = self._task.app
        headers = self._headers(task_id, body, request, options)
        properties = {
            "correlation_id": task_id,
            "reply_to": request.get("reply_to", ""),
            **request.get("delivery_info", {}),
            **request.get("properties", {}),
        }
        for name in EMBEDDED:
            body[2].setdefault(name, None)
        queue = app.amqp.queues[options["queue"] or app.conf.task_default_queue]
        self._message = {"body": body, "headers": headers, "exchange": "", "routing_key": queue.name}
        given_headers, given_properties = deepcopy((headers, properties))
        signals.before_task_publish.send(
            sender=self._task.name,
            declare=[queue],
            properties=properties,
            retry_policy={**app.conf.task_publish_retry_policy, **options.get("retry_policy", {})},
            **self._message,
        )
        self.changed_headers = _changed(given_headers, headers)
        self.changed_properties = _changed(given_properties, properties)
        for name in given_headers.keys() - headers.keys():
            request.pop(name, None)

    def _headers(
        self, task_id: str, body: tuple[Any, Any, Any], request: Mapping[str, Any], options: Mapping[str, Any]
    ) -> dict[str, Any]:
        app = self._task.app
        headers = {
            **protocol_headers(),
            **argument_reprs(app, body[0], body[1]),
            "task": self._task.name,
            "id": task_id,
            "root_id": task_id,
            "ignore_result": None,
            "timelimit": [self._task.time_limit, self._task.soft_time_limit],
            "retries": options.get("retries", 0),
            **{name: value for name, value in request.items() if name not in _NOT_HEADERS},
        }
        if isinstance(headers["expires"], float):
            headers["expires"] = (app.now() + timedelta(seconds=headers["expires"])).isoformat()
        return headers

    def send_after(self) -> None:
        """Send `after_task_publish` and `task_sent`."""
        if not self._message:
            return
        name = self._task.name
        signals.after_task_publish.send(sender=name, **self._message)
        headers = self._message["headers"]
        args, kwargs, _embedded = self._message["body"]
        signals.task_sent.send(
            sender=name,
            task_id=headers.get("id"),
            task=name,
            args=args,
            kwargs=kwargs,
            eta=headers.get("eta"),
            taskset=headers.get("group"),
        )


def _changed(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in after.items() if name not in before or before[name] != value}

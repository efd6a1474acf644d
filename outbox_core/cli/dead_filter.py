"""Filter options shared by the `outbox dead` commands."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar

import click

from outbox_core.cli.output import format_time, parse_time
from outbox_core.effects.dead_letters import LetterKind
from outbox_core.operations.dead_letters import dead_filter

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.operations.dead_letters import DeadLetters
    from outbox_core.outbox import Outbox

_Command = TypeVar("_Command", bound="Callable[..., Any]")

_ONE_MS = timedelta(milliseconds=1)

_OPTIONS = {
    "tenant": click.option("--tenant", metavar="TENANT", help="Filter by tenant."),
    "kind": click.option(
        "--kind",
        type=click.Choice([kind.value for kind in LetterKind]),
        multiple=True,
        help="Filter by kind. Repeatable.",
    ),
    "bot": click.option("--bot", metavar="BOT", help="Filter by bot."),
    "subscription": click.option("--subscription", metavar="ID", help="Filter by subscription."),
    "consumer": click.option("--consumer", metavar="CONSUMER", help="Filter by consumer."),
    "error_class": click.option("--error-class", metavar="NAME", help="Filter by exception class name."),
    "since": click.option("--since", metavar="TIME", help="Failed at or after TIME: ISO 8601, or an age such as 2h."),
    "until": click.option("--until", metavar="TIME", help="Failed before TIME: ISO 8601, or an age such as 2h."),
}


def filter_options(command: _Command) -> _Command:
    """Add the filter options to a command."""
    for option in reversed(_OPTIONS.values()):
        command = option(command)
    return command


@dataclass(frozen=True, slots=True, kw_only=True)
class FilterOptions:
    """A dead letter filter as given on the command line."""

    tenant: str | None = None
    kind: tuple[str, ...] = ()
    bot: str | None = None
    subscription: str | None = None
    consumer: str | None = None
    error_class: str | None = None
    since: str | None = None
    until: str | None = None

    def __post_init__(self) -> None:
        """Validate before connecting: an empty value would otherwise match every dead letter."""
        dead_filter(
            kind=self.kind,
            bot=self.bot,
            subscription=self.subscription,
            consumer=self.consumer,
            error_class=self.error_class,
        )

    @property
    def given(self) -> bool:
        """Whether any filter option was given."""
        return any(getattr(self, name) not in (None, ()) for name in _OPTIONS)

    def fixed(self, outbox: Outbox) -> FilterOptions:
        """Return a copy with absolute times and `until` capped at the current time."""
        now = max(database.maintenance.now() for database in outbox.databases)
        since, until = parse_time("--since", self.since, now), parse_time("--until", self.until, now)
        # `until` is exclusive; include the current millisecond.
        ends = now + _ONE_MS
        return replace(
            self, since=None if since is None else format_time(since), until=format_time(min(until or ends, ends))
        )

    def letters(self, outbox: Outbox) -> DeadLetters:
        """Return the matching dead letters. Raises InvalidInputError for an invalid value."""
        now = max(database.maintenance.now() for database in outbox.databases)
        return outbox.dead_letters(
            self.tenant,
            kind=self.kind,
            bot=self.bot,
            subscription=self.subscription,
            consumer=self.consumer,
            error_class=self.error_class,
            since=parse_time("--since", self.since, now),
            until=parse_time("--until", self.until, now),
        )

    def command(self, name: str, **more: object) -> str:
        """Return a command line with this filter; `more` adds or overrides options."""
        argv = ["outbox", "dead", name]
        for option, value in self._as_options(more).items():
            for item in value if isinstance(value, tuple) else (value,):
                if item is True:
                    argv.append(option)
                elif item not in (None, "", False):
                    argv += [option, shlex.quote(str(item))]
        return " ".join(argv)

    def _as_options(self, more: Mapping[str, object]) -> dict[str, object]:
        options = {**{name: getattr(self, name) for name in _OPTIONS}, **more}
        return {f"--{name.replace('_', '-')}": value for name, value in options.items()}

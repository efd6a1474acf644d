"""Which dead letters a command is about: its options, the letters, and the same command again as text."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar

import click

from outbox_core.cli.moments import format_time, parse_time
from outbox_core.dead_letters.api import dead_filter
from outbox_core.domain.dead_letter import LetterKind

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.api import Outbox
    from outbox_core.dead_letters.api import DeadLetters

_Command = TypeVar("_Command", bound="Callable[..., Any]")

_NEXT_MOMENT = timedelta(milliseconds=1)

_OPTIONS = {
    "tenant": click.option("--tenant", metavar="TENANT", help="Only this tenant's."),
    "kind": click.option(
        "--kind", type=click.Choice([kind.value for kind in LetterKind]), multiple=True, help="Only of this kind."
    ),
    "bot": click.option("--bot", metavar="BOT", help="Only launches of this bot."),
    "subscription": click.option("--subscription", metavar="ID", help="Only of this subscription."),
    "consumer": click.option("--consumer", metavar="CONSUMER", help="Only deliveries of this consumer."),
    "error_class": click.option("--error-class", metavar="NAME", help="Only those that failed with this."),
    "since": click.option("--since", metavar="TIME", help="Only those parked then or later: ISO 8601, or 2h ago."),
    "until": click.option("--until", metavar="TIME", help="Only those parked before: ISO 8601, or 2h ago."),
}


def filter_options(command: _Command) -> _Command:
    """Add the options of a filter."""
    for option in reversed(_OPTIONS.values()):
        command = option(command)
    return command


@dataclass(frozen=True, slots=True, kw_only=True)
class LetterTerms:
    """A filter as it was typed."""

    tenant: str | None = None
    kind: tuple[str, ...] = ()
    bot: str | None = None
    subscription: str | None = None
    consumer: str | None = None
    error_class: str | None = None
    since: str | None = None
    until: str | None = None

    def __post_init__(self) -> None:
        """Refuse a term that is none before any store is asked: an empty one would be all letters."""
        dead_filter(
            kind=self.kind,
            bot=self.bot,
            subscription=self.subscription,
            consumer=self.consumer,
            error_class=self.error_class,
        )

    @property
    def given(self) -> bool:
        """Whether anything was asked for at all."""
        return any(getattr(self, name) not in (None, ()) for name in _OPTIONS)

    def fixed(self, outbox: Outbox) -> LetterTerms:
        """Return the same with times that do not move: ages as instants, and until now where it says no such time."""
        now = outbox.store.maintenance.now()
        since, until = parse_time("--since", self.since, now), parse_time("--until", self.until, now)
        # A letter of this very moment is one of them.
        ends = now + _NEXT_MOMENT
        return replace(
            self, since=None if since is None else format_time(since), until=format_time(min(until or ends, ends))
        )

    def letters(self, outbox: Outbox) -> DeadLetters:
        """Return the letters that it finds; raise InvalidInputError where a term is none."""
        now = outbox.store.maintenance.now()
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
        """Return the command line that asks for the same; `more` are options by their names, over the filter's."""
        words = ["outbox", "dead", name]
        for option, value in self._said(more).items():
            for one in value if isinstance(value, tuple) else (value,):
                if one is True:
                    words.append(option)
                elif one not in (None, "", False):
                    words += [option, shlex.quote(str(one))]
        return " ".join(words)

    def _said(self, more: Mapping[str, object]) -> dict[str, object]:
        said = {**{name: getattr(self, name) for name in _OPTIONS}, **more}
        return {f"--{name.replace('_', '-')}": value for name, value in said.items()}

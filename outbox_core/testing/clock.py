"""The test kit's clock, which `datetime.now()` and `time.time()` can follow."""

from __future__ import annotations

import sys
import threading
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib import metadata
from typing import TYPE_CHECKING, ClassVar

from pydantic_core import core_schema

from outbox_core.common.libraries import release_numbers
from outbox_core.errors import ConfigurationError
from outbox_core.local.memory.clock import MemoryClock

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime, timedelta

    from time_machine import Traveller

_SCHEMA_HOOK = "__get_pydantic_core_schema__"


class KitClock(MemoryClock):
    """A frozen clock. Monotonic time never follows it, so sleeps and timeouts of threads and asyncio still end."""

    _followed: ClassVar[list[Traveller]] = []
    """The travels that kits have started, which tells an enclosing kit from a test's own use of time-machine."""

    def __init__(self, start: datetime) -> None:
        super().__init__(start, frozen=True)
        self._traveller: Traveller | None = None
        self._moving = threading.Lock()

    def advance(self, delta: timedelta) -> None:
        """Also move the process's clock, if it follows this one."""
        with self._moving:
            super().advance(delta)
            if self._traveller is not None:
                self._traveller.move_to(self._destination())

    def _destination(self) -> str:
        """Return the time as text. Given a datetime, time-machine would also change the process's time zone."""
        return self.now().isoformat()

    @contextmanager
    def followed(self, *, is_explicit: bool) -> Iterator[None]:
        """Make the process's clock follow this one in the block.

        A test that already controls the time keeps that control, unless it has passed `real_clock=True` explicitly.
        Raises ConfigurationError without the extra `testing`.
        """
        with ExitStack() as stack:
            if traveller := self._start_travel(stack, is_explicit=is_explicit):
                self._followed.append(traveller)
                stack.callback(self._followed.remove, traveller)
                stack.callback(setattr, self, "_traveller", self._traveller)
                self._traveller = traveller
            yield

    def _start_travel(self, stack: ExitStack, *, is_explicit: bool) -> Traveller | None:
        if not _has_time_machine():
            is_frozen = getattr(sys.modules.get("freezegun.api"), "freeze_factories", None)
            if is_frozen and not is_explicit:
                return None
            raise ConfigurationError(
                "OutboxTest needs time-machine 3.6 or newer, so that datetime.now() follows its clock; "
                "install effect-outbox[testing], or pass real_clock=False"
            )
        import time_machine  # noqa: PLC0415 - it is an extra

        is_test_travelling = time_machine.escape_hatch.is_travelling() and not self._followed
        if is_test_travelling and not is_explicit:
            return None
        try:
            return stack.enter_context(time_machine.travel(self._destination(), tick=False))
        except RuntimeError as error:  # freezegun is active.
            if is_explicit:
                raise ConfigurationError(f"OutboxTest: cannot use real_clock=True, because {error}") from error
            return None


@contextmanager
def fake_times_validated() -> Iterator[None]:
    """Let pydantic build schemas, such as that of a `result_type`, for the classes that freezegun has put in place."""
    freezegun = sys.modules.get("freezegun.api")
    schemas = {"FakeDatetime": core_schema.datetime_schema, "FakeDate": core_schema.date_schema}
    with ExitStack() as stack:
        for name, schema in schemas.items():
            if (fake := getattr(freezegun, name, None)) and _SCHEMA_HOOK not in vars(fake):
                setattr(fake, _SCHEMA_HOOK, lambda _source, _handler, schema=schema: schema())
                stack.callback(delattr, fake, _SCHEMA_HOOK)
        yield


@cache
def _has_time_machine() -> bool:
    """Return whether a version that works is installed. Version 2 also stops monotonic time, so the kit would hang."""
    try:
        return release_numbers(metadata.version("time-machine")) >= (3, 6)
    except metadata.PackageNotFoundError:
        return False

"""Store revocations with their tasks. Celery keeps them only in workers' memory, and for three hours."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from contextvars import ContextVar
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.app.control import Control
from celery.utils.functional import maybe_list
from celery.utils.imports import symbol_by_name

from outbox_core.common.user_code import SuppressErrors
from outbox_core.common.wait_budget import without_budget
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.model.workers import CODE_FIELDS
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.run.running import assigned, tenants_to_search
from outbox_core.errors import ConfigurationError, InvalidInputError, OutboxError
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.internals import change_class
from outbox_core.tasks.no_broker import has_no_broker
from outbox_core.tasks.results import OutboxBackend, revoking_results
from outbox_core.tasks.revoking.owners import Owners, Target, find_owners, with_tenants
from outbox_core.tasks.revoking.stopping import revoke_targets, valid_task_ids
from outbox_core.tasks.sending.broker import broker_of
from outbox_core.tasks.sending.notices import STORED_IDS, announce_revoked
from outbox_core.tasks.sending.outgoing import should_revoke
from outbox_core.tasks.sending.postponed import limited_waits
from outbox_core.tasks.sending.uncommitted import own_uncommitted
from outbox_core.tasks.task import is_in_memory
from outbox_core.tasks.threads import check_thread_lookup

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.model.effect import Revoked
    from outbox_core.tasks.waits import Wait

_stored_ids: ContextVar[Collection[str]] = ContextVar("outbox_stored_ids", default=())
"""Those ids of the `revoke` command being sent whose revocations are stored."""


class DurableControl(Control):
    """The `app.control` of an app with an outbox."""

    def revoke(self, task_id: Any, destination: Any = None, terminate: bool = False, *args: Any, **kwargs: Any) -> Any:  # noqa: FBT001, FBT002 - Celery's signature
        """Mark durable tasks as revoked, and tell the workers. Only other tasks and signals need the broker.

        A termination is stored too, because a worker that is shutting down or reconnecting misses the broadcast.
        Workers know no tenants, so an id that stands for one tenant's call is not sent if another tenant has it.
        Raises InvalidInputError, and revokes nothing, if it is not clear which tenant's call is meant.
        """
        from celery.worker.state import REVOKE_EXPIRES  # noqa: PLC0415 - a sender does not need it

        if not should_revoke():
            return None
        if is_in_memory(self.app):
            return super().revoke(task_id, destination, terminate, *args, **kwargs)
        signal = args[0] if args else kwargs.get("signal")
        ends_run = terminate and not destination and _ends_a_run(signal)
        has_broker = not has_no_broker(self.app)
        if terminate and not (ends_run or has_broker):
            raise ConfigurationError("without a broker, terminate takes no destination, and only SIGTERM or SIGKILL")
        task_ids = list(maybe_list(task_id) or ())
        targets = _targets(task_ids)
        outbox = self.app.outbox
        for target in targets:
            check_thread_lookup(outbox.runtime.checks, *target)
        has_store = outbox._has_store  # noqa: SLF001 - the same package
        # These are withheld until the store has shown that no other tenant has them.
        withheld = {one for one, owner in targets if has_store and None not in tenants_to_search(one, owner)}
        stored: list[str] = []
        revoked: list[Revoked] = []
        with limited_waits(self.app):
            try:
                if has_store:
                    store = outbox.store
                    owners = find_owners(store, outbox._rows_wait, valid_task_ids(task_ids))  # noqa: SLF001 - as above
                    revoked = revoke_targets(
                        store, outbox.runtime, targets, owners, terminate=ends_run, remember_s=REVOKE_EXPIRES
                    )
                    stored = list(owners.stored)
                    withheld = _in_other_tenants(targets, owners)
            except InvalidInputError:
                withheld = set(map(str, task_ids))
                raise
            finally:  # Ordinary tasks are revoked even if MongoDB is unavailable.
                merged = {task.task_id for task in revoked} - set(map(str, task_ids))
                if merged or withheld:  # Workers know a merged call by the id of its task.
                    task_id = task_ids = [one for one in (*task_ids, *merged) if str(one) not in withheld]
                announced = [task for task in revoked if task.task_id not in withheld]
                ordinary = set(map(str, task_ids)) - {task.task_id for task in revoked} - own_uncommitted(set(stored))
                terminates = terminate and any(task.claimed for task in announced)
                has_reason = ordinary or kwargs.get("reply") or (terminates and not ends_run)
                needs_broker = has_broker and has_reason and (task_ids or not withheld)
                replies = [{"outbox": {"ok": "the cancellation is stored"}}] if kwargs.get("reply") else None
                if needs_broker:
                    with without_budget(), assigned(_stored_ids, stored):  # A slow broker is waited for.
                        replies = super().revoke(task_id, destination, terminate, *args, **kwargs)
            self._store_results([task for task in announced if not (task.claimed or task.failed)])
            is_test_without_url = outbox._substitute and not self.app.conf.broker_write_url  # noqa: SLF001 - as above
            if announced and has_broker and not (needs_broker or is_test_without_url):
                # Celery's own command would store REVOKED for a running task, which may still succeed.
                how = {"terminate": True, "signal": signal} if terminates else {}
                announce_revoked(self.app, [task.task_id for task in announced], destination, **how)
        missed = [task.task_id for task in revoked if task.claimed and task.task_id in withheld]
        if missed and terminate and not ends_run:
            raise InvalidInputError(
                f"task {missed[0]} is cancelled, but its run got no signal, because another tenant has the same id; "
                "call revoke(terminate=True) without a signal or a destination"
            )
        return replies

    def broadcast(self, command: str, *args: Any, **options: Any) -> Any:
        """Send a command to the workers, unless `outbox tasks check` is replaying the caller.

        A revocation, and any command of a durable run, raises OperationalError if the broker is silent or refuses it.
        """
        if is_replaying():
            return None
        if has_no_broker(self.app):
            return self._answer(command, *args, **options)
        if command == "revoke" and (task_ids := _stored_ids.get()):
            options["arguments"] = {**options["arguments"], STORED_IDS: sorted(task_ids)}
        broker = broker_of(self.app) if command == "revoke" or current_attempt.get() else None
        if broker is None or args or options.get("connection") or options.get("channel"):
            return super().broadcast(command, *args, **options)
        control = copy(self)
        control.mailbox = copy(self.mailbox)
        control.mailbox.producer_pool = None  # It then publishes on the connection that it is given.
        send = super(DurableControl, control).broadcast
        reply_s = (options.get("timeout", 1.0) or math.inf) if options.get("reply") else 0.0

        def call(connection: Any, wait: Wait) -> Any:
            wait.allow_quiet(reply_s)
            return send(command, **{**options, "connection": connection}) if wait.begin_sending() else None

        return broker.call(call, verify=True)

    def _answer(self, command: str, arguments: Any = None, destination: Any = None, *_: Any, **options: Any) -> Any:
        """Answer a command from MongoDB. Raises ConfigurationError for one that only a broker could deliver."""
        if command in {"enable_events", "heartbeat"}:  # Monitors send them without being asked to.
            return None
        if command == "ping":
            names = {worker.name for worker in self.app.outbox.store.workers.all(without=CODE_FIELDS) if worker.alive}
            replies = [{name: {"ok": "pong"}} for name in sorted(names.intersection(maybe_list(destination) or names))]
        elif command in {"revoke", "terminate"}:
            terminate = command == "terminate" or bool(arguments.get("terminate"))
            replies = self.revoke(arguments["task_id"], destination, terminate, arguments.get("signal"), reply=True)
        else:
            raise ConfigurationError(f"{command} needs a broker, and this app has none; see `outbox --help`")
        for reply in replies if options.get("callback") else ():
            options["callback"](reply)
        return replies if options.get("reply") else None

    def purge(self, *args: Any, **options: Any) -> Any:
        """Discard the broker's messages, and warn of the stored calls that remain."""
        purged = super().purge(*args, **options)
        if text := remaining_after_purge(self.app):
            logging.getLogger("outbox.run").warning("%s", text)
        return purged

    discard_all = purge

    def _store_results(self, waiting: Sequence[Revoked]) -> None:
        """A worker does this when it drops a task, but its tenant may be paused, or its queue have no worker."""
        backend = self.app.backend
        if isinstance(backend, OutboxBackend) or not backend.persistent:
            return
        with SuppressErrors():  # The backend may be down or disabled.
            for task in waiting:
                backend.call_with_deadline(partial(backend.mark_as_revoked, task.task_id, DropReason.REVOKED.value))


def _targets(task_ids: Sequence[Any]) -> list[Target]:
    """Return each id that a stored task can have, with the tenant of the result that is being revoked, or None."""
    owners = defaultdict(list)
    for result in revoking_results.get():
        tenant_id = getattr(result, "outbox_tenant", None)
        if tenant_id is None and isinstance(backend := getattr(result, "backend", None), OutboxBackend):
            tenant_id = backend.tenant
        owners[str(result.id)].append(tenant_id)
    return [Target(task_id, owner) for task_id in valid_task_ids(task_ids) for owner in owners.get(task_id, [None])]


def _in_other_tenants(targets: Sequence[Target], owners: Owners) -> set[str]:
    """Return the ids that a tenant has which the caller does not mean. A worker would act on that tenant's call."""
    meant = set(with_tenants(targets, owners))
    return {task_id for task_id, found in owners.stored.items() if any((task_id, one) not in meant for one in found)}


def remaining_after_purge(app: Any, queues: Collection[str] = (), but: Collection[str] = ()) -> str:
    """Say how many stored calls a purge of some queues, or of all, has left, and how to cancel them."""
    if is_in_memory(app) or not app.outbox.settings.uses_mongo:
        return ""

    def waiting(queue: str | None) -> int:
        return int(app.outbox.find_tasks(queue=queue).change("cancel", by="purge", why="count", dry_run=True).settled)

    command = f"`celery -A APP outbox tasks cancel {'--queue QUEUE' if queues or but else '--all'} --why TEXT`"
    try:
        count = sum(map(waiting, {*queues} - {*but})) if queues else waiting(None) - sum(map(waiting, {*but}))
    except OutboxError as error:
        return f"Stored calls of durable tasks remain, and could not be counted ({error}). {command} cancels them."
    return f"Stored calls of durable tasks that remain: {count:,}. {command} cancels them." if count else ""


def _ends_a_run(signal: object) -> bool:
    """Any other signal, such as that of the soft time limit, may be handled by the task."""
    return signal is None or str(signal).upper().removeprefix("SIG") in {"TERM", "15", "KILL", "9"}


def extend_control(app: Any) -> None:
    """Make the app's `control` a DurableControl without creating it, which would load the configuration."""
    own = symbol_by_name(app.control_cls)
    if not issubclass(own, DurableControl):
        app.control_cls = DurableControl if own is Control else type(own.__name__, (DurableControl, own), {})
    if "control" in vars(app):
        change_class(app.control, symbol_by_name(app.control_cls))

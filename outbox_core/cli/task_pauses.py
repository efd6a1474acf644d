"""`outbox tasks pause`, `resume` and `paused`."""

from __future__ import annotations

from difflib import get_close_matches
from typing import TYPE_CHECKING

import click

from outbox_core.cli.bulk import confirm_shortening
from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option, require_why, stacked
from outbox_core.cli.output import counted, instant_text, print_json, print_result, print_table
from outbox_core.cli.pausing import NO_REASON, pause_document, pause_options, resume_options, scope_document
from outbox_core.common.limits import as_duration
from outbox_core.common.terminal import Exit, say
from outbox_core.engine.pauses.scopes import TASK_KINDS, PauseKind
from outbox_core.errors import InvalidInputError
from outbox_core.operations.pausing import longer_pause
from outbox_core.operations.tasks.names import unknown_scope
from outbox_core.operations.tasks.pausing import resume_command, task_scope

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.pauses.scopes import Pause, Scope
    from outbox_core.outbox import Outbox

_selection = stacked(
    click.argument("name", required=False),
    click.option("--queue", metavar="QUEUE", help="The tasks of this queue, instead of a name."),
    click.option("--tenant", metavar="TENANT", help="Only this tenant's tasks. By itself, all of its work."),
)


@click.command()
@_selection
@click.option("--for", "duration", metavar="DURATION", help="Resume by itself after this long, such as 30m.")
@click.option("--yes", "-y", is_flag=True, help="Pause even if nothing known matches, or a longer pause is active.")
@pause_options
def pause(  # noqa: PLR0913 - command options
    *,
    name: str | None,
    queue: str | None,
    tenant: str | None,
    duration: str | None,
    yes: bool,
    why: str,
    by: str,
    as_json: bool,
) -> None:
    """Pause tasks by name, pattern or queue.

    NAME may contain * and ?, as in 'shop.send_*'. Calls are still stored, and tasks that a worker has already taken
    finish. Pausing again replaces the duration, but asks before it shortens a pause.

    \b
    JSON: {"paused": [{"kind", "tenant_id", "name", "changed": BOOL,
      "until": TIME or null}]}
    """  # noqa: D301 - click's no-wrap marker
    scope = task_scope(name, queue, tenant)
    length = None if duration is None else as_duration(duration, "--for")
    require_why(why)
    with opened() as outbox:
        if problem := unknown_scope(outbox.store, scope):
            if not yes:
                raise InvalidInputError(f"nothing was paused (--yes overrides this): {problem}")
            say(f"warning: {problem}")
        confirm_shortening("that pause", longer_pause(outbox, scope, length), yes=yes)
        changed = outbox.pause(scope, by=by, why=why, duration=length)
        until = next((one.until for one in outbox.paused() if one.scope == scope), None)
    ending = f"until {instant_text(until)}" if until else f"until `{resume_command(scope)}`"
    text = f"{scope.as_tasks} {'is' if changed else 'was already'} paused {ending}"
    print_result({"paused": [{**scope_document(scope), "changed": changed, "until": until}]}, text, as_json=as_json)


@click.command()
@_selection
@resume_options
@click.pass_context
def resume(
    ctx: click.Context, /, *, name: str | None, queue: str | None, tenant: str | None, why: str, by: str, as_json: bool
) -> None:
    """Lift a pause, given as it was made.

    Exits with 1 if there is no such pause, but a similar one is active.

    \b
    JSON: {"resumed": [{"kind", "tenant_id", "name", "changed": BOOL,
      "rows": the number of tasks that continue}]}
    """  # noqa: D301 - click's no-wrap marker
    scope = task_scope(name, queue, tenant)
    with opened() as outbox:
        resumed = outbox.resume(scope, by=by, why=why or NO_REASON)
        others = task_pauses(outbox)
        problem = "" if resumed.changed else unknown_scope(outbox.store, scope)
    text = f"{scope.as_tasks} has no pause of its own"
    if resumed.changed:
        text = f"the pause of {scope.as_tasks} is lifted; {counted(resumed.rows, 'task')} resumed"
    document = {**scope_document(scope), "changed": resumed.changed, "rows": resumed.rows}
    print_result({"resumed": [document]}, text, as_json=as_json)
    if problem:
        say(problem)
    for one in others:
        say(f"still paused: {pause_text(one)}")
    is_mistake = not resumed.changed and any(_is_similar(scope, one.scope) for one in others)
    ctx.exit(Exit.REFUSED if is_mistake else Exit.OK)


def _is_similar(given: Scope, active: Scope) -> bool:
    overlaps = active.holds_task(given.name, "") or given.holds_task(active.name, "")
    return overlaps or bool(
        get_close_matches(given.subject, [active.subject, active.subject.rpartition(".")[2]], cutoff=0.8)
    )


@click.command()
@json_option
def paused(*, as_json: bool) -> None:
    """List the pauses that apply to tasks.

    \b
    JSON: {"pauses": [{"kind", "tenant_id", "name", "at", "by", "why",
      "until": TIME or null, "is_automatic": BOOL}]}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        pauses = task_pauses(outbox)
    if as_json:
        print_json({"pauses": list(map(pause_document, pauses))})
    elif pauses:
        rows = (
            (one.scope.as_tasks, one.at, one.until or "resumed", one.by, one.why, resume_command(one.scope))
            for one in pauses
        )
        print_table(
            ("paused", "since", "until", "by", "why", "resume with"), rows, folds=("paused", "why", "resume with")
        )
    else:
        say("no task is paused")


def task_pauses(outbox: Outbox) -> Sequence[Pause]:
    """Return the pauses that can apply to tasks."""
    return [one for one in outbox.store.pauses.all() if one.scope.kind in (*TASK_KINDS, PauseKind.TENANT)]


def pause_text(one: Pause) -> str:
    """Describe a pause in one line, with the command that lifts it."""
    period = f"from {instant_text(one.at)} until {instant_text(one.until) or 'it is resumed'}"
    return f"{one.scope.as_tasks}, {period}, by {one.by}: {one.why} (`{resume_command(one.scope)}`)"

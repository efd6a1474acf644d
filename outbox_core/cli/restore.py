"""`outbox restored`: hold the unfinished work of a restored backup for review."""

import click

from outbox_core.adapters.mongo.restore import MongoRestore
from outbox_core.cli.opening import load_handlers, login, mongo_database, opened
from outbox_core.cli.output import echo, json_option, print_json
from outbox_core.domain.dead_letter import operator_request
from outbox_core.domain.effect import RESTORED
from outbox_core.restoring import declare_restore


@click.command(short_help="Hold a restored backup's unfinished work for review.")
@click.option("--why", required=True, metavar="TEXT", help="Reason for the audit log.")
@click.option("--by", default="", metavar="WHO", help="Your name for the audit log.  [default: login name]")
@json_option
def restored(*, why: str, by: str, as_json: bool) -> None:
    """Declare that MongoDB was restored from a backup. Run this before starting any worker or application.

    Every unfinished effect and task, including those of undrained events, becomes a dead letter with the error class
    Restored. Counters are raised above the numbers in use, and consumers reconcile. If interrupted, run it again.

    \b
    JSON: {"effects": N, "counters": N, "consumers": N}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        request = operator_request(by or login(), why, outbox.runtime.entropy.token())
        load_handlers(outbox)
        writer = MongoRestore(mongo_database(outbox))
        counts = declare_restore(outbox.store, writer, outbox.runtime, request)
    if as_json:
        print_json(counts)
        return
    echo("effects held: {effects}; counters raised: {counters}; consumers to reconcile: {consumers}".format(**counts))
    echo(f"review them with: outbox dead list --error-class {RESTORED}")

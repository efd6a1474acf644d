"""Every case, in the order in which a whole run measures them."""

from __future__ import annotations

from benchmarks.cases import (
    batches,
    chords,
    commands,
    dispatcher,
    distance,
    durable,
    erasure,
    fairness,
    fleet,
    flow,
    history,
    monitoring,
    periodic,
    postgres,
    retention,
    sender,
    sql,
    steps,
    ticks,
    upkeep,
)

CASES = (
    *dispatcher.CASES,
    *fleet.CASES,
    *distance.CASES,
    *durable.CASES,
    *batches.CASES,
    *sql.CASES,
    *chords.CASES,
    *steps.CASES,
    *periodic.CASES,
    *flow.CASES,
    *retention.CASES,
    *erasure.CASES,
    *commands.CASES,
    *history.CASES,
    *ticks.CASES,
    *fairness.CASES,
    *sender.CASES,
    *upkeep.CASES,
    *monitoring.CASES,
    *postgres.CASES,
)

"""Every case, in the order in which a whole run measures them."""

from __future__ import annotations

from benchmarks.cases import (
    appends,
    chords,
    commands,
    dispatcher,
    drains,
    durable,
    everyday,
    fairness,
    flow,
    history,
    latency,
    monitoring,
    postgres,
    retention,
    sender,
    sql,
    steps,
    throughput,
    ticks,
    upkeep,
)

CASES = (
    *dispatcher.CASES,
    *durable.CASES,
    *sql.CASES,
    *chords.CASES,
    *steps.CASES,
    *everyday.CASES,
    *flow.CASES,
    *retention.CASES,
    *commands.CASES,
    *throughput.CASES,
    *latency.CASES,
    *appends.CASES,
    *drains.CASES,
    *history.CASES,
    *ticks.CASES,
    *fairness.CASES,
    *sender.CASES,
    *upkeep.CASES,
    *monitoring.CASES,
    *postgres.CASES,
)

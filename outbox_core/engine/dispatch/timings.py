"""The timings of the dispatcher that are not settings, each with its reason."""

from outbox_core.engine.dispatch.loop import POLL_S

AVERAGE_WEIGHT = 0.2
"""The weight of a new duration in a moving average."""

# Polls

HORIZON_S = 1.25 * POLL_S
"""A poll reports the effects that come due before the next one has ended."""

MIN_POLL_GAP_S = 0.02
"""Requests for a poll that arrive together share one."""

PATIENCE_S = 0.1
"""A poll leaves newer work to the worker to which it was announced."""

PATIENCE_POLLS = 6
"""An announcement and its claim take about as long as this many polls, which is added to PATIENCE_S."""

SEARCH_COST = 9
"""The gap between searches of a backlog is this multiple of their duration, which grows with its tenants."""

REFUSED_STREAM_S = 30.0
"""A stream that lacks a privilege is tried again, because an operator may grant it."""

STANDBY_S = 5.0
"""A worker that has had no work for this long polls only this often, if others watch for everything that it does."""

STANDBY_CHECK_S = 1.25
"""The time between its checks for overdue effects. With a poll and a claim, a lost wake-up costs under two seconds."""

# Claims

BUSY_CHECK_S = 0.05
"""How often a busy worker is checked, because nothing announces the end of an ordinary task or of a flood."""

ROOM_WAIT_S = 0.005
"""How long another thread waits for the claim in progress, to learn how much room is left."""

RUNNING_CHECK_S = 0.25
"""How often the pool is checked while tasks run and nothing is due, to report whether the worker is full."""

NEW_CALLS_GAP_S = 0.1
"""While calls arrive for a batch, a worker checks at most this often whether it is full."""

REFUSED_GAP_S = 0.1
"""A worker that a rate has refused waits this much longer for each other worker, so that they do not all try again."""

LONGEST_LEAD_S = 0.25
"""A permit is taken at most this long before its process is expected to be free, because it then waits unused."""

SET_ASIDE_DELAY_S = 0.1
"""Time for the outcomes of the claim that has met a paused or unknown task to be stored."""

POSTPONED_SEARCH_S = 0.5
"""Time for the outcomes of the claims that other workers made before they could read this worker's report."""

SET_ASIDE_COST = 2
"""Setting paused and unknown calls aside takes at most one part in this many of the time for claims."""

SLOWED_SEARCH_GAP = 3
"""The gap between claims that search the backlog of a slowed task is this multiple of their duration."""

LONGEST_SLOWED_GAP_S = 2.0
"""A search may have been slow only because MongoDB was."""

GROUP_GAP_S = 0.08
"""The gap between frequent drains, relays or reads of new events. It trades their delay for fewer commands."""

GROUP_WINDOW_S = 0.25
"""Their frequency is measured over this time, so that a small burst is not delayed."""

STREAM_GAP_S = 0.02
"""The least time between two reads of new effects, so that frequent ones share their claims."""

SLOW_CLAIM_S = 0.05
"""A claim that takes this much longer than the quickest recent one is slow because of its size or of MongoDB's load."""

OTHER_WORK_S = 5.0
"""After work has arrived beside a backlog, more is expected for this long."""

RECENT_S = 0.5
"""Only jobs that have finished within this time show that the next ones will be quick."""

CRASH_WAIT_S = 0.5
"""Claims wait this long for a crash to be stored. A transaction of the crashed process can delay that for a minute."""

AFTER_WRITE_COST = 8
"""Passing on keys, or checking chords, may take this multiple of the time for the write of their outcomes."""

LEASE_CHECK_S = 0.2
"""How often renewals and releases are checked, which is well within SLICE_TIME."""

# Other workers

ANSWER_WAIT_S = 0.3
"""A worker that has not answered a wake-up within this time gets no further work until it does."""

ISOLATED_AFTER_S = 1.5
"""A listener reports that it can wake no other worker only after this long, because those then open streams."""

FULL_AFTER_S = 0.5
"""A worker reports that it is full only after this long, because that takes a write, and others see it late."""

OVERFLOW_WAIT_S = 0.05
"""An effect waits this long for one of the worker's own processes. A notice then makes several workers poll."""

YIELD_S = 0.5
"""How long a tenant is left to the worker that moved its cursor first."""

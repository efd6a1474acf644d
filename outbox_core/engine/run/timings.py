"""Define the dispatcher's timings that are not settings, each with its reason."""

from outbox_core.engine.run.loop import POLL_S

AVERAGE_WEIGHT = 0.2
"""The weight of a new duration in a moving average."""

# Polls

HORIZON_S = 1.25 * POLL_S
"""How far a poll looks ahead. It covers the effects that come due before the next poll has ended."""

MIN_POLL_GAP_S = 0.02
"""The least time between polls, so that requests for a poll that arrive together share one."""

PATIENCE_S = 0.1
"""How long polls ignore a new effect, so that the worker to which it was announced can claim it."""

PATIENCE_POLLS = 6
"""The number of poll durations that are added to PATIENCE_S. An announcement and its claim take about as long."""

SEARCH_COST = 9
"""The gap between searches of a backlog is this multiple of their duration, which grows with its tenants."""

REFUSED_STREAM_S = 30.0
"""The wait before a stream that lacks a privilege is tried again, because an operator may grant it."""

STANDBY_S = 5.0
"""The idle time after which a worker may go on standby (see `Standby`), and the gap between its polls there."""

STANDBY_CHECK_S = 1.25
"""The gap between checks for overdue effects on standby. With it, a lost wake-up costs under two seconds."""

# Claims

BUSY_CHECK_S = 0.05
"""How often a busy worker is checked, because nothing announces the end of an ordinary task or a flood of inserts."""

ROOM_WAIT_S = 0.005
"""How long another thread waits for the claim in progress, to learn how much room is left."""

RUNNING_CHECK_S = 0.25
"""How often the pool is checked while tasks run and nothing is due, to report whether the worker is full."""

NEW_CALLS_GAP_S = 0.1
"""The least time between a worker's checks of whether a batch is full, while its calls arrive."""

REFUSED_GAP_S = 0.1
"""The extra wait for each other worker after a rate limit has refused a claim, so that they do not all try again."""

LONGEST_LEAD_S = 0.25
"""The longest time for which a permit is taken before its process should be free. The permit is unused meanwhile."""

SET_ASIDE_DELAY_S = 0.1
"""The wait before paused or unknown calls are set aside, so that the claim that met them can store its outcomes."""

POSTPONED_SEARCH_S = 0.5
"""The wait between a worker's report and its search for postponed calls.

Other workers may still be storing the outcomes of claims that they made before they could read the report.
"""

SET_ASIDE_COST = 2
"""Setting paused and unknown calls aside takes at most one part in this many of the time for claims."""

SLOWED_SEARCH_GAP = 3
"""The gap between claims that search the backlog of a slowed task is this multiple of their duration."""

LONGEST_SLOWED_GAP_S = 2.0
"""The longest gap between claims that skip a slowed task. A search may have been slow only because MongoDB was."""

GROUP_GAP_S = 0.08
"""The gap between frequent drains, relays or reads of new events. It trades their delay for fewer commands."""

GROUP_WINDOW_S = 0.25
"""The time over which a step's frequency is measured before GROUP_GAP_S applies, so a small burst is not delayed."""

STREAM_GAP_S = 0.02
"""The least time between two reads of new effects, so that frequent ones share their claims."""

SLOW_CLAIM_S = 0.05
"""A claim that takes this much longer than the quickest recent one is slow because of its size or of MongoDB's load."""

OTHER_WORK_S = 5.0
"""After work has arrived beside a backlog, more is expected for this long."""

RECENT_S = 0.5
"""How long a finished job counts as evidence that the next jobs will be quick."""

CRASH_WAIT_S = 0.5
"""Claims wait this long for a crash to be stored. A transaction of the crashed process can delay that for a minute."""

AFTER_WRITE_COST = 8
"""The time limit for handing on ordering keys or checking chords, as a multiple of their outcomes' write time."""

LEASE_CHECK_S = 0.2
"""How often renewals and releases are checked, which is well within SLICE_TIME."""

# Other workers

ANSWER_WAIT_S = 0.3
"""A worker that has not answered a wake-up within this time gets no further work until it does."""

ISOLATED_AFTER_S = 1.5
"""How long a listener must fail to wake any other worker before it reports so, which makes the others open streams."""

FULL_AFTER_S = 0.5
"""How long a worker must be full before it reports so. A report costs a write, and others read it late."""

OVERFLOW_WAIT_S = 0.05
"""How long an announced effect waits for one of this worker's processes before other workers are asked to poll."""

YIELD_S = 0.5
"""How long a worker skips a tenant's events after another worker has moved the tenant's cursor first."""

"""The engine stores, claims, leases, runs and settles work. It imports no feature and no Celery.

A unit of work, such as one call of a task, is a document in MongoDB, called an *effect*. A worker *claims* a due effect
by writing a new `claim_id` and a *lease* into it, and renews the lease while the work runs. It then *settles* the
effect, which means that it stores the outcome. Every write after a claim has the `claim_id` in its filter. That filter
is the *fence*: once an effect has been reclaimed, the writes of its former worker no longer change it.

An effect is either a call of a Celery task, or a *launch*, which gives an event to a subscriber. A *bot* is a plain
function that subscribes, and the field `bot_id` has the name of a task or of a bot. The defaults of settings such as
OUTBOX_EFFECT_LEASE are in `common/limits.py`. In a Celery worker, `worker/celery/feeder.py` implements the `Pool`.

The engine has four floors. A file may import from its own floor and from those below it, and its innermost folder says
which floor it is on. `make lint` checks that, and `tests/architecture/structure.py` lists the three exceptions. Every
floor may also import `common/`, `errors.py` and `settings.py`.

- Dispatch, at the top: `dispatch/`.
- Work: `run/`, `settle/`, `limits/claiming/`, and the files beside this one.
- Store, which alone may import PyMongo: `mongo/`, and every folder named `store/`. `*_codec.py` has the stored form.
- Model, which uses only the stores that it is given: `model/`, `limits/`, `keys/`, `pauses/` and `workflows/`.

`tests/engine/test_alone.py` shows all of this in one page. Then follow one call through these files:

1. `model/effect.py` and `model/states.py`: what is stored, and its states.
2. `store/effects.py`: `enqueue` inserts the call.
3. `dispatch/dispatcher.py`: the threads of a worker. `dispatch/claimer.py` is the one that claims.
4. `store/claiming.py`: `claim_due` writes the claim.
5. `run/jobs.py`: each claimed effect becomes a `Job`, and a `Kind` from `extending.py` runs it.
6. `settle/held.py`: the worker renews the leases of its jobs, and keeps their outcomes until they are stored.
7. `settle/writer.py`: the outcomes are stored. `edge_filter` in `store/transitions_codec.py` is the fence.
8. `settle/recovery.py`: if the worker dies instead, another one makes the effect pending when its lease has expired.

A first reading can skip `limits/`, `keys/`, `pauses/` and `workflows/`. They are in the engine because they share its
writes: a permit is part of a claim, and the result of a chord's member commits together with its outcome.

The test of `settle/held.py` is `tests/engine/settle/test_held.py`, and so on. `tests/engine/README.md` lists the tests
of the files that have none of their own name. An id such as (E27) names a promise in `tests/GUARANTEES.md`.
"""

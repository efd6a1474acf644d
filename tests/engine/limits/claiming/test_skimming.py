"""After a search has met only full keys, the next one skims, so that a key with room need not wait for parking."""

from datetime import timedelta

import pytest

from outbox_core import Limit
from outbox_core.engine.limits.charges import Charge, Key
from outbox_core.engine.limits.claiming import admission, candidates
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.model.effect import NewTask
from tests.engine.limits.keyed import Keyed, by_key
from tests.harness.faults import FaultyStore
from tests.harness.upgrading import without_steps

pytestmark = [pytest.mark.promise("F06"), pytest.mark.usefixtures("own_limits")]

USERS = sorted(map(str, range(120)), key=lambda user: Key.of(user).digest)
"""The users in the order of their turns."""

FREE = USERS[100]
SEARCHED, SKIMMED = 4, 50
FEW_CLAIMS = 4
"""One claim finds that keys are full, and each further one passes SKIMMED. Without skimming, it takes over ten."""


@pytest.fixture(autouse=True)
def small_searches(monkeypatch):
    monkeypatch.setattr(admission, "SPARES", 2)
    monkeypatch.setattr(candidates, "_SEARCHED", SEARCHED)
    monkeypatch.setattr(candidates, "_SEARCHED_IN_BULK", SEARCHED)
    monkeypatch.setattr(candidates, "_SKIMMED_LIMITERS", SKIMMED)


class Crowd(Keyed):
    """A task with a limit for each user, whose claims count their calls to the store."""

    def __init__(self, harness, *others, **options):
        self.limit = Limit("users", per_key=True, **(options or {"rate_limit": "1/h"}))
        super().__init__(harness, ask=[by_key(self.limit), *others])
        self.user_of = {}

    def key(self, user):
        return self.limit.quota.limiter_key("acme", Key.of(user).digest)

    def send(self, users, tenant="acme", **keys):
        """Store a call for each user. `keys` has a function for each other limit, which returns a user's key."""
        tasks = []
        for user in users:
            others = (Charge(f"#limit:{name}", Key.of(key(user))) for name, key in keys.items())
            charges = (Charge(self.limit.quota.key, Key.of(user)), *others)
            task_id = f"t{len(self.user_of):05}"
            self.user_of[task_id] = user
            fields = {"bot_id": "ask", "message": "{}", "queue": self.queue("ask"), "charges": charges}
            tasks.append(NewTask(tenant_id=tenant, task_id=task_id, **fields))
        self.store.tenant(tenant).effects.enqueue(tasks)

    def hold(self, users):
        for user in users:
            self.harness.acme.effects.hold_limiter(self.key(user), timedelta(hours=1), "a task")

    def start(self, users):
        """Start a call of each user, and return the claims."""
        self.send(users)
        claims = []
        while sum(len(claim.effects) for claim in claims) < len(users):
            claims.append(self.claim("ask", 32))
        self.runtime.backlogs.clear()
        return claims

    def claim_once(self, tenants=("acme",)):
        """Return the users whose calls one claim has started. `calls` then has its calls to the store."""
        store = FaultyStore(self.store)
        claim = Admission(store, self.runtime, self.queue("ask")).claim(tenants, len(tenants), paused=()).claim
        self.calls = store.calls
        return [self.user_of[effect.task_id] for effect in claim.effects] if claim else []

    def started(self, claims=FEW_CLAIMS, tenants=("acme",)):
        return [user for _ in range(claims) for user in self.claim_once(tenants)]


def without(*users):
    return [user for user in USERS if user not in users]


@pytest.mark.long_variants
@pytest.mark.parametrize("has_limiter", [True, False], ids=["with a limiter", "without one"])
def test_a_key_with_room_passes_the_held_keys_without_parking_them(harness, has_limiter):
    crowd = Crowd(harness, concurrency=2)
    if has_limiter:
        crowd.start([FREE])
    crowd.hold(without(FREE))
    crowd.send(USERS)
    assert crowd.started() == [FREE]
    assert len(crowd.parked()) < len(USERS) / 2


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [{"rate_limit": "1/h"}, {"concurrency": 1}, {"concurrency": 1, "until": "finished"}],
    ids=["rate", "concurrency", "until finished"],
)
def test_a_key_whose_override_gives_it_room_passes_the_keys_that_have_used_their_limit(harness, options):
    crowd = Crowd(harness, **options)
    crowd.start(USERS)
    crowd.override(crowd.key(FREE), **({"concurrency": 2} if "concurrency" in options else {"rate_limit": "1000/s"}))
    harness.advance(timedelta(seconds=1))
    crowd.send(USERS)
    assert crowd.started() == [FREE]


@pytest.mark.long
def test_a_skim_passes_no_key_with_room(harness):
    crowd = Crowd(harness)
    free = USERS[60:100:4]
    crowd.hold(without(*free))
    crowd.send([*without(*free)[:60], *free, *without(*free)[60:]])
    assert crowd.started(FEW_CLAIMS + 2 * len(free)) == free


@pytest.mark.long
def test_a_skim_keeps_only_the_calls_that_all_their_keys_allow(harness, monkeypatch):
    monkeypatch.setattr(candidates, "_SKIMMED_LIMITERS", 2 * SKIMMED)
    hosts = Limit("hosts", concurrency=1, per_key=True)
    crowd = Crowd(harness, by_key(hosts))
    for user in without(FREE):
        key = hosts.quota.limiter_key("acme", Key.of(user).digest)
        harness.acme.effects.hold_limiter(key, timedelta(hours=1), "a task")
    crowd.send(USERS, hosts=str)
    assert crowd.started() == [FREE]


@pytest.mark.long
@pytest.mark.parametrize("per_tenant", [False, True])
def test_the_starts_of_another_tenant_do_not_stop_the_skimming(harness, per_tenant):
    crowd = Crowd(harness, concurrency=100, per_tenant=per_tenant)
    crowd.hold(without(FREE))
    crowd.send(USERS)
    crowd.send(["busy"] * 60, tenant="beta")
    assert FREE in crowd.started(2 * FEW_CLAIMS, tenants=("acme", "beta"))


@pytest.mark.long
def test_a_new_key_starts_in_the_next_claim_although_the_newest_full_keys_have_earlier_turns(harness):
    crowd = Crowd(harness)
    *full, new = USERS
    crowd.hold(full)
    crowd.send(full[::-1] * 3)
    assert not crowd.started(1)
    crowd.send([new])
    assert crowd.started(1) == [new]


@pytest.mark.long
def test_a_skim_adds_one_read_and_leaves_time_for_claims_that_park(harness):
    crowd = Crowd(harness)
    crowd.hold(USERS)
    crowd.send(USERS * 3)
    crowd.started(2)
    skimming = crowd.calls
    now = crowd.runtime.clock.monotonic()
    crowd.runtime.backlogs[crowd.queue("ask")].skimming.note(now - 60, now, is_busy=False)
    crowd.started(1)
    skimming.remove("surveys.limiters")
    assert skimming == crowd.calls


@pytest.mark.long
def test_claims_that_meet_no_full_key_do_not_skim(harness):
    crowd = Crowd(harness, Limit("plan", concurrency=1, per_tenant=True), concurrency=5, per_tenant=True)
    crowd.send(USERS)
    for claim in range(4):  # Only the first starts a call, which fills the tenant's limit.
        assert len(crowd.claim_once()) == (claim == 0)
        assert crowd.calls.count("surveys.limiters") <= 1
        assert "surveys.of_newest_keys" not in crowd.calls


@pytest.mark.long
def test_keys_are_skimmed_while_their_index_is_pending(mongo_harness):
    crowd = Crowd(mongo_harness)
    crowd.hold(without(FREE))
    crowd.send(USERS)
    with without_steps(mongo_harness.database, ["key_turns"]):
        assert crowd.started() == [FREE]

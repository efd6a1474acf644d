"""Check every committed version of the effects against the ledger that the tasks and bots wrote."""

from collections import Counter, defaultdict
from dataclasses import dataclass


@dataclass
class Run:
    """One call of a body or of a step, which is its `part`. `claims` counts its effect's claims until then."""

    effect_id: str
    name: str
    part: str
    claim_id: str
    claims: int
    worker: str
    ended: bool = False


@dataclass
class History:
    """`harmed` workers were killed, frozen or cut off. `crashed` has the effect and claim of each killed process."""

    versions: list
    runs: list
    harmed: set
    crashed: set

    def changes(self):
        """Yield each version of an effect with the one before it."""
        latest = {}
        for row in self.versions:
            if row["_id"] in latest:
                yield latest[row["_id"]], row
            latest[row["_id"]] = row

    def excuses(self, effect_id, claim_id, worker):
        return worker in self.harmed or (effect_id, claim_id) in self.crashed


def everything_is_done(history):
    for row in {row["_id"]: row for row in history.versions}.values():
        if row["state"] != "done":
            yield f"{row['_id']} ({row['bot_id']}) is {row['state']}: {row.get('last_error')}"


def each_run_has_its_own_claim(history):
    claimed = [row for row in history.versions if row["state"] == "claimed"]
    claims = {(row["_id"], row["claim_id"], row["claimed_by"]) for row in claimed}
    for (*claim, _part), count in Counter((r.effect_id, r.claim_id, r.worker, r.part) for r in history.runs).items():
        if tuple(claim) not in claims or count > 1:
            yield f"{claim} ran {count} times, and was claimed: {tuple(claim) in claims}"


def claims_do_not_overlap(history):
    for old, new in history.changes():
        if old["state"] == new["state"] == "claimed" and old["claim_id"] != new["claim_id"]:
            yield f"{new['_id']} passed from claim {old['claim_id']} to {new['claim_id']} without being pending"


def delivered_is_final(history):
    for old, new in history.changes():
        if old.get("outcome") == "delivered" and (new["state"], new["claim_id"]) != ("done", old["claim_id"]):
            yield f"{new['_id']} was delivered, and is {new['state']} under claim {new['claim_id']}"


def only_a_fault_uses_an_attempt(history):
    for old, new in history.changes():
        excused = history.excuses(old["_id"], old.get("claim_id"), old.get("claimed_by"))
        if new["attempts"] > old["attempts"] and not excused:
            yield f"{new['_id']} ({new['bot_id']}) used an attempt on {old.get('claimed_by')}: {new.get('last_error')}"


def only_a_fault_repeats_finished_work(history):
    last = {}
    for run in history.runs:
        last[run.effect_id, run.part] = max(run.claims, last.get((run.effect_id, run.part), 0))
    for run in history.runs:
        repeated = run.ended and run.claims < last[run.effect_id, run.part]
        if repeated and not history.excuses(run.effect_id, run.claim_id, run.worker):
            yield f"{run.effect_id} ({run.name} {run.part}) finished on {run.worker}, and ran again"


def ordered_tasks_are_claimed_in_turn(history):
    """One sender made the calls, so the order of their first versions is the order of the calls."""
    unfinished = defaultdict(list)
    seen = set()
    for row in history.versions:
        if not row.get("ordering_key"):
            continue
        waiting = unfinished[row["tenant_id"], row["ordering_key"]]
        if row["_id"] not in seen:
            seen.add(row["_id"])
            waiting.append(row["_id"])
        if row["state"] == "claimed" and waiting[0] != row["_id"]:
            yield f"{row['_id']} was claimed before {waiting[0]} was done"
        if row["state"] == "done" and row["_id"] in waiting:
            waiting.remove(row["_id"])


CHECKS = (
    everything_is_done,
    each_run_has_its_own_claim,
    claims_do_not_overlap,
    delivered_is_final,
    only_a_fault_uses_an_attempt,
    only_a_fault_repeats_finished_work,
    ordered_tasks_are_claimed_in_turn,
)


def violations(history):
    return [line for check in CHECKS for line in check(history)]

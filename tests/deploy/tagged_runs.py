"""The life of tagged workflows with output, which the tests of roles and of shards share."""

from datetime import UTC, datetime, timedelta

from tests.acceptance import writers
from tests.waiting import wait_until

WRITING = "tests.deploy.writing_application"
TENANTS = ("a", "z")
USERS = ("erased-user", "expired-user")
LONG_AGO = timedelta(days=8)


def stored_text(database):
    """Return every document of every collection."""
    return str([list(database[name].find()) for name in database.list_collection_names()])


class TaggedRuns:
    """One `report` for each user in each tenant, sent and read with the application's URL."""

    def __init__(self, site, application_url, worker_url):
        self.site = site
        self.worker = site.worker(app=WRITING, OUTBOX_MONGO_URL=worker_url, OUTBOX_REPAIR_TICK="2s")
        self.outbox, tally = site.application(application_url)
        writers.register(tally.app)
        report = tally.app.tasks["report"]
        self.ids = {
            (user, tenant): report.apply_async(tenant=tenant, tags={"user": user}).id
            for user in USERS
            for tenant in TENANTS
        }

    def values(self, user):
        return [[item.value for item in self.outbox.output(self.ids[user, tenant])] for tenant in TENANTS]

    def check_reading(self, operator_url):
        assert [self.values(user) for user in USERS] == [[writers.REPORT] * 2] * 2
        words = ("outbox", "tasks", "list", "--tag=user=erased-user", "--json")
        tasks = self.site.run(*words, OUTBOX_MONGO_URL=operator_url)["tasks"]
        assert [task["name"] for task in tasks].count("section") == 4
        top = self.site.run(*words, "--top", OUTBOX_MONGO_URL=operator_url)["tasks"]
        assert {task["task_id"] for task in top} == {self.ids["erased-user", tenant] for tenant in TENANTS}
        printed = self.site.run("outbox", "tasks", "output", top[0]["task_id"], OUTBOX_MONGO_URL=operator_url).stdout
        assert printed.count("private") == len(writers.REPORT)

    def check_erasure(self, eraser_url):
        database = self.site.database
        wait_until(lambda: not database.trigger_effects.find_one({"state": {"$ne": "done"}}), 90, "the last outcomes")
        words = ("outbox", "tasks", "erase", "--tag=user=erased-user", "--with-calls", "--why=test", "--by=me", "--yes")
        self.site.run(*words, OUTBOX_MONGO_URL=eraser_url)
        assert self.values("erased-user") == [[], []]
        assert self.values("expired-user") == [writers.REPORT] * 2
        stored = stored_text(database)
        assert "erased-user" not in stored
        assert stored.count("private") == len(writers.REPORT) * 2

    def check_expiry(self, servers):
        """Move the stored times back, and let MongoDB and the worker delete what has expired."""
        database = self.site.database
        for server in servers:
            server.admin.command("setParameter", 1, ttlMonitorSleepSecs=1)
        past = datetime.now(UTC) - LONG_AGO
        database.trigger_effects.update_many({"state": "done"}, {"$set": {"done_at": past}})
        database.chords.update_many({"expires_at": {"$ne": None}}, {"$set": {"expires_at": past}})
        wait_until(lambda: "expired-user" not in stored_text(database), 120, "the expiry of the tags")
        database.task_output.update_many({"check_at": {"$ne": None}}, {"$set": {"check_at": past}})
        wait_until(lambda: not database.task_output.find_one(), 90, "the sweep of the output")
        assert "private" not in stored_text(database)
        self.outbox.close()
        self.worker.stop()
        assert "did not authorize" not in self.worker.log.read_text()

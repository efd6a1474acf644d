"""For each check, the code that triggers it. `checks_page` puts it on the page, and `test_check_examples` runs it."""

from inspect import cleandoc
from typing import NamedTuple


class Example(NamedTuple):
    """`needs` is "kit", "MongoDB", "PostgreSQL" or "deployment". The last kind is only shown."""

    code: str
    needs: str
    language: str


def example(code, needs="kit", language="python"):
    return Example(cleandoc(code), needs, language)


def commands(text):
    return example(text, "deployment", "sh")


EXAMPLES = {
    "batch-with-debounce": example("""
        @app.task(batch=Batch(size=100), debounce=30, unique_key=lambda user_id, text: user_id)
        def send_digest(calls): ...
    """),
    "constant-unique-key": example("""
        @app.task(unique_key="user_id")
        def sync(user_id): ...
    """),
    "debounce-without-key": example("""
        @app.task(debounce=30)
        def sync(user_id): ...
    """),
    "ignored-option": example("""
        @app.task(timeout=30)  # Celery's option is time_limit.
        def sync(user_id): ...
    """),
    "option-needs-durable": example("""
        @app.task(name="crm.sync", concurrency=1)  # The name does not match "shop.*".
        def sync(user_id): ...
    """),
    "result-needs-broker": example(
        """
        app.conf.update(result_backend="rpc://")

        @app.task
        def total(order_id): ...
        """,
        "deployment",
    ),
    "subscription-matches-nothing": example("""
        @app.task(on=Match(types=["order.*"]))
        def notify(event): ...
    """),
    "task-stays-ordinary": example("""
        @app.task(Strategy="shop.strategies:buffered")
        def count_click(url): ...
    """),
    "unknown-option": example("""
        @app.task(concurency=1)
        def sync(user_id): ...
    """),
    "unrenewed-runs-continue": commands("""
        # A task has concurrency=1.
        OUTBOX_END_UNRENEWED_RUNS=on celery -A shop worker --pool threads
    """),
    "call-deferred-to-commit": example(
        """
        class AfterCommit(Task):
            def apply_async(self, *args, **options):
                transaction.on_commit(partial(super().apply_async, *args, **options))

        @app.task(base=AfterCommit)
        def mail(order_id): ...

        with transaction.atomic():  # In a Django project.
            mail.delay(17)
        """,
        "deployment",
    ),
    "call-outside-step": example("""
        @app.task(bind=True)
        def remind(self, order_id):
            mail.delay(time.time())  # The argument differs in each run.
            self.step.sleep("pause", 60)

        remind.delay(17)
    """),
    "call-outside-transaction": example(
        """
        with transaction.atomic(using="audit"):  # In a Django project, on another database than the outbox's.
            mail.delay(17)
        """,
        "deployment",
    ),
    "call-without-key": example(
        """
        @app.task(ordering_key=lambda order: order["account"])
        def book(order): ...

        other_service.send_task("shop.book", [{"total": 5}])  # The key function raises KeyError.
        """,
        "MongoDB",
    ),
    "change-outside-transaction": example("""
        @app.task(transactional=True)
        def sign_up(tenant):
            outbox.schedule(tenant, "daily", "0 0 * * *")

        sign_up.delay("acme")
    """),
    "event-with-run-id": example("""
        @app.task(on=Match(types=["order.placed"]))
        def notify(event): ...

        outbox.publish("order.placed", run_id="request-1")
    """),
    "failed-call-commits": example("""
        @app.task(transactional=True, batch=Batch(size=100))
        def confirm(calls):
            for call in calls:
                mail.delay(*call.args)
                call.fail(ValueError("no address"))

        confirm.delay(17)
    """),
    "handled-step-retried": example("""
        @app.task(bind=True)
        def fulfil(self, order_id):
            try:
                self.step.run("ship", ship, order_id)  # It raises ConnectionError.
            except ConnectionError as error:
                self.step.run("refund", refund, order_id)
                raise self.retry(exc=error)

        fulfil.delay(17)
    """),
    "map-ignores-options": example("""
        @app.task(concurrency=1)
        def sync(user_id): ...

        sync.map([1, 2]).delay()
    """),
    "ordinary-call-in-transaction": example("""
        @app.task(name="crm.ping")  # It is not durable.
        def ping(): ...

        @app.task(transactional=True)
        def pay(order_id):
            ping.delay()

        pay.delay(17)
    """),
    "override-skipped": example("""
        user = ContextVar("user")  # Only web requests set it.

        class Audited(Task):
            def apply_async(self, *args, **options):
                return super().apply_async(*args, **options, headers={"user": user.get()})

        @app.task(base=Audited, on=Match(types=["order.placed"]))
        def notify(event): ...

        outbox.publish("order.placed")
    """),
    "undo-after-step": example("""
        @app.task
        def release(machine): ...

        @app.task(bind=True)
        def render(self):
            self.step.run("rent", str, "machine")
            self.step.add_undo("rent", release.s())

        render.delay()
    """),
    "undo-without-step": example("""
        @app.task
        def refund(payment): ...

        @app.task(bind=True)
        def order(self):
            self.step.add_undo("charge", refund.s())
            self.step.run("authorize", str, "payment")

        order.delay()
    """),
    "receipt-arguments-changed": example(
        """
        @app.task(bind=True)
        def load(self, page):
            with connection.transaction():
                outbox.run_once("import", save_page, page, session=connection)
            if page < 2:
                raise self.retry(args=[page + 1], countdown=0)

        load.delay(1)
        """,
        "PostgreSQL",
    ),
    "reused-id": example("""
        outbox.publish("order.placed", event_id="order-17")
        outbox.publish("order.paid", event_id="order-17")
    """),
    "step-arguments-changed": example("""
        unpaid = [17, 18, 19]

        @app.task(bind=True)
        def collect(self):
            for order_id in list(unpaid):  # The list is shorter when the task resumes.
                self.step.run("charge", unpaid.remove, order_id)
                self.step.sleep("pause", 60)

        collect.delay()
    """),
    "invalid-tags": example('mail.apply_async([17], tags={"customer id": 42})'),
    "tags-not-inherited": example("""
        from threading import Thread

        @app.task
        def export(user_id):
            thread = Thread(target=mail.delay, args=[user_id])
            thread.start()
            thread.join()

        export.apply_async([42], tags={"user": 42})
    """),
    "tenant-not-inherited": example("""
        import gevent

        @app.task
        def export(user_id):
            gevent.spawn(mail.delay, user_id).get()

        export.apply_async([42], tenant="acme")
    """),
    "thread-outlives-run": example(
        """
        @app.task
        async def fetch(url):
            await asyncio.wait_for(asyncio.to_thread(download, url), timeout=5)
        """,
        needs="deployment",
    ),
    "unknown-call-option": example("mail.apply_async([17], coutdown=60)"),
    "unverified-session": example(
        """
        client: MongoClient = MongoClient(url_of_a_user_without_the_application_role)
        with client.start_session() as session, session.start_transaction():
            mail.apply_async([17], session=session)
        """,
        "deployment",
    ),
    "wait-in-timeout": example("""
        import asyncio

        @app.task(bind=True)
        async def hold(self):
            await asyncio.wait_for(self.step.wait_for("paid"), 600)

        hold.delay()
    """),
    "workflow-changed": example("""
        flags = {"review": True}

        @app.task(bind=True)
        def pay(self, order_id):
            if flags["review"]:
                self.step.wait_for("approved")
            self.step.run("refund", refund, order_id)

        result = pay.delay(17)
        run_tasks()
        flags["review"] = False
        outbox.signal(result.id, "approved", False)
    """),
    "write-without-session": example(
        """
        @app.task(bind=True, transactional=True)
        def pay(self, order_id):
            self.transaction.database["payments"].insert_one({"order": order_id})

        pay.delay(17)
        """,
        "MongoDB",
    ),
    "duplicate-differs": example("""
        outbox.publish("order.placed", {"total": 5}, event_id="order-17")
        outbox.publish("order.placed", {"total": 9}, event_id="order-17")
    """),
    "entry-fired-twice": commands("""
        celery -A shop worker  # This code has install(app, periodic=True).
        celery -A shop beat    # This process was started before that was added.
    """),
    "message-bypasses-options": example(
        """
        # In a service without install(). The task has concurrency=1, and "all" is a broadcast queue.
        app.send_task("shop.sync", [7], queue="all")
        """,
        "deployment",
    ),
    "observer-without-consumer": example(
        """
        @observer("index", start="beginning")
        def index(event): ...

        run_doctor()
        """,
        "MongoDB",
    ),
    "pattern-matches-no-task": example(
        """
        install(app, durable=["billing.*"])  # Those tasks have moved to the module payments.
        run_doctor()
        """,
        "MongoDB",
    ),
    "relay-not-checked": example(
        """
        # OUTBOX_POSTGRES_URL is set, and that server is down.
        outbox.publish("order.paid")
        """,
        "deployment",
    ),
    "result-of-other-arguments": example("""
        unpaid = [17, 18]

        @app.task(bind=True)
        def collect(self):
            for order_id in list(unpaid):  # Only 18 is left when the task resumes.
                self.step.run("charge", unpaid.remove, order_id)
                self.step.sleep("pause", 60)

        collect.delay()
    """),
    "result-omits-children": example("""
        @app.task
        def mail_everyone():
            for user_id in range(100_000):
                mail.delay(user_id)

        mail_everyone.delay()
    """),
    "run-once-repeated": example(
        """
        @app.task
        def load(page):
            for _ in range(2):
                with connection.transaction():
                    outbox.run_once("import", save_page, page, session=connection)

        load.delay(1)
        """,
        "PostgreSQL",
    ),
    "stale-override": commands("""
        outbox limits set shop.sync --rate-limit 50/s --why incident
        # A later release changes the task's rate_limit from "10/s" to "2/s".
        outbox doctor
    """),
    "step-not-reached": example("""
        refunded: set[int] = set()

        @app.task(bind=True)
        def cancel(self, order_id):
            if order_id in refunded:  # The task's own step makes this true.
                return
            self.step.run("refund", refunded.add, order_id)
            self.step.sleep("pause", 60)
            self.step.run("mail", mail.delay, order_id)

        cancel.delay(17)
    """),
    "subscribers-overlap": commands("""
        # A release moves on=Match(types=["order.placed"]) from shop.notify to shop.mail.
        outbox tasks list --name shop.notify  # It still shows unfinished calls.
    """),
    "unobserved-deletes": example(
        """
        -- The table orders is observed.
        ALTER TABLE orders ADD FOREIGN KEY (customer_id) REFERENCES customers ON DELETE CASCADE;
        """,
        "deployment",
        "sql",
    ),
}

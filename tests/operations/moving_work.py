"""Work that moves on between an operator's count and their change."""

from celery import chord, group

from outbox_core import DurableTask

TAGS = {"user": "42"}


class MovingWork:
    """`shop.first` sleeps for ten seconds, and then hands over to a task that sleeps for a minute."""

    def __init__(self, app, kit):
        self.kit = kit
        self.outbox = app.outbox
        self.done = []
        self.is_broken = False
        self.in_step = lambda: None

        def task(name):
            def register(function):
                return app.task(name=name, base=DurableTask, bind=True, shared=False)(function)

            return register

        @task("shop.refund")
        def refund(_task):
            self.done.append("refund")

        @task("shop.first")
        def first(task, then=None, seconds=10, *, fails=False):
            if self.is_broken:
                raise KeyError("broken")
            if fails or (then and then["task"] != "celery.chain"):
                task.step.add_undo("charge", refund.si(), on_failure=False)
            task.step.sleep("month", seconds)
            task.step.run("charge", self.charge, seconds)
            if fails:
                raise KeyError("declined")
            if then:
                raise task.replace(app.signature(then))

        @task("shop.second")
        def second(task):
            task.step.sleep("month", 60)
            task.step.run("ship", self.done.append, "ship")

        self.first, self.second = first, second

    def charge(self, seconds):
        self.in_step()
        self.done.append(f"charge after {seconds}")

    def canvas(self, way):
        first, second = self.first.si, self.second.si
        again = first(first(), seconds=60)
        return {
            "replace": lambda: first(again),
            "replace twice": lambda: first(first(again, seconds=1)),
            "replace by another task": lambda: first(second()),
            "replace by a chain": lambda: first(second() | second()),
            "failure": lambda: first(fails=True),
            "chain": lambda: first() | second() | second(),
            "long chain": lambda: first() | first(seconds=0) | first(seconds=0) | second(),
            "link": lambda: first().set(link=second()),
            "group in a chain": lambda: first() | group(second() for _ in range(12)),
            "chord": lambda: chord([first(), first()], second()),
            "chord in a chain": lambda: first() | chord([second(), second()], second()),
            "chord of chords": lambda: chord([chord([first(), first()], first(seconds=0))], second()),
        }[way]()

    def start(self, *ways):
        for way in ways:
            self.canvas(way).apply_async(tags=TAGS)
        self.kit.run_for("1s")

    def move_on(self):
        self.kit.run_for("12s")
        self.done.clear()

    def rest(self):
        """Return what runs from now on."""
        self.kit.run_for("5m")
        return sorted(self.done)

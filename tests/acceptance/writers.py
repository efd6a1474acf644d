"""Tasks that write output, for the tests with real workers."""

import os
import time
from itertools import count
from pathlib import Path

from celery import group

from outbox_core import DurableTask

REPORT = ["private start", "private step", "private section", "private section", "private end"]


def register(app):
    options = {"base": DurableTask, "bind": True, "shared": False}

    @app.task(name="silent", **options)
    def silent(self):
        return self.step.run("step", int)

    @app.task(name="section", **options)
    def section(self):
        self.output.write("private section")

    @app.task(name="report", **options)
    def report(self):
        self.output.write("private start")
        self.step.run("step", self.output.write, "private step")
        self.step.call("sections", group(section.s(), section.s()))
        self.output.write("private end")

    @app.task(name="counting", **options)
    def counting(self, stop_file):
        """Write the process's id and a number until the file exists. Returns the last item."""

        def write_numbers():
            for number in count():
                self.output.write([os.getpid(), number])
                if Path(stop_file).exists():
                    break
                time.sleep(0.02)
            return [os.getpid(), number]

        self.step.run("title", self.output.write, "title")
        return self.step.run("numbers", write_numbers)

    @app.task(name="writing_once", **options)
    def writing_once(self, marker_file):
        """Write an item and hang, unless an earlier run has done so."""
        if not Path(marker_file).exists():
            Path(marker_file).touch()
            self.output.write("lost")
            time.sleep(120)

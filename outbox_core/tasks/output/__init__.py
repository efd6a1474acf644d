"""The output that a task writes with `self.output.write`, and that `outbox.output` reads."""

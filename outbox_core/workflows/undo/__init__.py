"""The built-in task `outbox.undo`, which calls the undos of a task that has ended without success."""

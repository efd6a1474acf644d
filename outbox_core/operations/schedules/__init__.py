"""The schedules of tasks, for operators."""

"""The queries of tasks' output."""

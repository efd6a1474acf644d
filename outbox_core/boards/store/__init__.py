"""The queries of boards and cards."""

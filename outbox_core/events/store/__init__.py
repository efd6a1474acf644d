"""The queries of the event log, its schedules and its pauses."""

"""Events: the log, subscriptions, the drain, bots and schedules."""

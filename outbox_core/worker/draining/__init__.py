"""The thread that turns new events into launches, in a worker's main process."""

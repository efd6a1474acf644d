"""What a worker does besides claiming: leases, reports, ticks, schedules, the relay and consumers."""

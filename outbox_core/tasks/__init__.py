"""Durable tasks: DurableTask, its calls, and how a claimed call runs."""

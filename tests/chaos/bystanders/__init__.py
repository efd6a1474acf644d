"""Healthy work beside the faults that applications cause. The worker simulation uses the same tasks and faults."""

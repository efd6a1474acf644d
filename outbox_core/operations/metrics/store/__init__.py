"""The queries behind the metrics."""

"""Parse and ingest external events: GitHub deliveries and CloudEvents."""

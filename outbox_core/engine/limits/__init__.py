"""Concurrency and rate limits: the model, stored form, queries and claims of permits."""

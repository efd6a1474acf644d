"""The engine's data types, such as effects, claims, jobs and outcomes, and the decisions that need only them."""

"""Read-only queries for operators: explanations, effect listings and statistics."""

"""A chaos run for `run_once`: tasks write to PostgreSQL while their workers are killed and frozen."""

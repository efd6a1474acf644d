"""A worker's dispatcher, which finds, claims and settles work in the main process. Start with `dispatcher`."""

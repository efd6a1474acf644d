"""MongoDB's client, errors, sessions and transactions, on which the engine's store and those of the features build."""
